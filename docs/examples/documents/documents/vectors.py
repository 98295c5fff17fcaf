"""A minimal vector store in the SQLite file ``vectors.db``. Replace it with your database."""

import hashlib
import sqlite3
import struct
from contextlib import closing


def save_vectors(texts: list[str], vectors: list[list[float]]) -> list[str]:
    """Store the vectors and return their keys. A key depends only on its text, so a repeated call changes nothing."""
    keys = [hashlib.sha256(text.encode()).hexdigest() for text in texts]
    packed = [struct.pack(f"<{len(vector)}f", *vector) for vector in vectors]
    with closing(sqlite3.connect("vectors.db", timeout=30)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS vectors (key TEXT PRIMARY KEY, vector BLOB)")
        database.executemany("INSERT OR REPLACE INTO vectors VALUES (?, ?)", zip(keys, packed, strict=True))
    return keys
