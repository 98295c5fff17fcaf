-- A results file of format 1. Never change it.
PRAGMA application_id = 1953590640;
PRAGMA user_version = 1;
CREATE TABLE results (
    key BLOB NOT NULL, repetition INTEGER NOT NULL, task TEXT, arguments, result, content_type TEXT, error TEXT,
    UNIQUE (key, repetition)
);
CREATE INDEX unfinished ON results (task) WHERE result IS NULL;
CREATE TABLE owner (name TEXT NOT NULL);
INSERT INTO owner VALUES ('ask');
INSERT INTO results VALUES
    (x'34afedd4a32091b0635d0445125c876e', 0, NULL, '{"text":"a","suffix":""}', '"first"', 'application/json', NULL),
    (x'34afedd4a32091b0635d0445125c876e', 1, NULL, '{"text":"a","suffix":""}', '"second"', 'application/json', NULL);
