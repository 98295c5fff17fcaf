// Submits a task to Python workers, and handles another for them, through tq's HTTP API. It needs Node.js 18 or later.
//
//   node words.mjs submit TENANT NAME CONTENT
//   node words.mjs work
import {setTimeout as sleep} from "node:timers/promises";

const api = `${process.env.TQ_URL ?? "http://127.0.0.1:8080"}/api/v1`;
const key = process.env.TQ_API_KEY;
const headers = {"Content-Type": "application/json", ...(key && {Authorization: `Bearer ${key}`})};
const TRIES = 60;

// Send a request, and repeat it during an outage. Every request below is safe to repeat.
async function post(path, body, moreHeaders = {}) {
  const request = {method: "POST", headers: {...headers, ...moreHeaders}, body: JSON.stringify(body)};
  for (let tries = 1; ; tries++) {
    try {
      const signal = AbortSignal.timeout(60_000);
      const response = await fetch(api + path, {...request, signal});
      const reply = await response.json();
      if (response.ok) return reply;
      throw Object.assign(new Error(reply.detail), {code: reply.code, retryable: reply.retryable});
    } catch (error) {
      if (error.retryable === false || tries === TRIES) throw error;
      await sleep(1000);
    }
  }
}

async function submit(tenant, name, content) {
  const task = await post(
    "/tasks",
    {type: "documents.tasks.process", payload: {tenant, name, content}},
    {"Idempotency-Key": encodeURI(`${tenant}/${name}`)},
  );
  console.log(task.id);
}

async function countWords({text}) {
  return text.split(/\s+/).filter(Boolean).length;
}

async function runSession() {
  const session = await post("/sessions", {types: ["count_words"], queues: ["documents.node"]});
  const path = `/sessions/${session.id}`;
  let held = [];
  const beat = () => post(`${path}/heartbeats`, {tasks: held}).catch(error => console.error(error.message));
  const timer = setInterval(beat, session.heartbeat * 1000);
  try {
    for (let seq = 1; ; seq++) {
      const {items} = await post(`${path}/claims`, {seq, max: 1, wait: 20});
      for (const {id, fence, payload} of items) {
        held = [{id, fence}];
        const outcome = await countWords(payload).then(
          result => ({outcome: "completed", result}),
          error => ({outcome: "failed", error: String(error)}),
        );
        await post(`${path}/results`, {results: [{id, fence, ...outcome}]});
        held = [];
      }
    }
  } finally {
    clearInterval(timer);
  }
}

async function work() {
  for (;;) {
    await runSession().catch(error => {
      if (error.code !== "SESSION_LOST") throw error;  // A session is lost if its heartbeats stop for too long.
    });
  }
}

const [command, ...values] = process.argv.slice(2);
if (command === "submit" && values.length === 3) await submit(...values);
else if (command === "work") await work();
else throw new Error("usage: node words.mjs submit TENANT NAME CONTENT | node words.mjs work");
