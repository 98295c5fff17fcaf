// Submits a task to Python workers, and handles another for them, through tq's HTTP API. It needs Node.js 26 or later.
//
//   node words.mjs submit TENANT NAME CONTENT
//   node words.mjs work
import {setTimeout as sleep} from "node:timers/promises";

const api = `${process.env.TQ_URL ?? "http://127.0.0.1:8080"}/api/v1`;
const key = process.env.TQ_API_KEY;
const headers = {"Content-Type": "application/json", ...(key && {Authorization: `Bearer ${key}`})};
const TRIES = 60;

async function send(method, path, body, {moreHeaders, timeout = 30_000} = {}) {
  const request = {method, headers: {...headers, ...moreHeaders}, body: JSON.stringify(body)};
  const response = await fetch(api + path, {...request, signal: AbortSignal.timeout(timeout)});
  const {ok, status} = response;
  if (ok) return status === 204 ? null : response.json();
  // A proxy's own errors are not JSON.
  const proxyError = {detail: `${path}: HTTP ${status}`, retryable: status >= 500 || status === 429};
  const {detail, code, retryable} = await response.json().catch(() => proxyError);
  throw Object.assign(new Error(detail), {code, retryable});
}

// Send a request, and repeat it during an outage. Every request below is safe to repeat.
async function post(path, body, moreHeaders = {}) {
  for (let tries = 1; ; tries++) {
    try {
      return await send("POST", path, body, {moreHeaders});
    } catch (error) {
      if (error.retryable === false || tries === TRIES) throw error;
      await sleep(1000);
    }
  }
}

async function submit(tenant, name, content) {
  const task = await post(
    "/tasks",
    {type: "documents.tasks.process", payload: {tenant, name, content}, owner: tenant},
    {"Idempotency-Key": encodeURI(`${tenant}/${name}`)},
  );
  console.log(task.id);
}

// Pass `signal` to slow calls such as `fetch`, so that they stop if the task is cancelled or its lease is lost.
async function countWords({text}, signal) {
  signal.throwIfAborted();
  return text.split(/\s+/).filter(Boolean).length;
}

// Renew the leases, and act on the responses. The short timeout leaves time to repeat a hung heartbeat.
async function sendHeartbeats(path, session) {
  while (!session.isClosed) {
    const {held} = session;
    let pause = session.heartbeat * 1000;
    try {
      const tasks = held.map(({id, fence}) => ({id, fence}));
      const {cancel, lost, drain} = await send("POST", `${path}/heartbeats`, {tasks}, {timeout: 3000});
      const stopped = [...cancel.map(({id}) => id), ...lost.map(([id]) => id)];
      for (const {id, stop} of held) if (stopped.includes(id)) stop.abort();
      session.isDraining ||= drain;
    } catch (error) {
      console.error(`heartbeat failed: ${error.message}`);
      if (error.code === "SESSION_LOST") return session.held.forEach(({stop}) => stop.abort());
      pause = 500;
    }
    await sleep(pause, null, {ref: false});
  }
}

async function runSession(session) {
  const path = `/sessions/${session.id}`;
  sendHeartbeats(path, session);
  try {
    for (let seq = 1; !session.isDraining; seq++) {
      const {items} = await post(`${path}/claims`, {seq, max: 1, wait: 5});
      if (session.isDraining) break;  // Closing the session returns these tasks to the queue.
      for (const {id, fence, payload} of items) {
        const stop = new AbortController();
        session.held = [{id, fence, stop}];
        const outcome = await countWords(payload, stop.signal).then(
          result => ({outcome: "completed", result}),
          error => (stop.signal.aborted ? {outcome: "cancelled"} : {outcome: "failed", error: String(error)}),
        );
        await post(`${path}/results`, {results: [{id, fence, ...outcome}]});
        session.held = [];
      }
    }
  } finally {
    session.isClosed = true;
  }
  await send("DELETE", path).catch(error => console.error(`the session is left to expire: ${error.message}`));
}

async function work() {
  let session;
  do {
    session = {...(await post("/sessions", {types: ["count_words"], queues: ["documents.node"]})), held: []};
    await runSession(session).catch(error => {
      if (error.code !== "SESSION_LOST") throw error;  // A session is lost if its heartbeats stop for too long.
    });
  } while (!session.isDraining);
}

const [command, ...values] = process.argv.slice(2);
if (command === "submit" && values.length === 3) await submit(...values);
else if (command === "work") await work();
else throw new Error("usage: node words.mjs submit TENANT NAME CONTENT | node words.mjs work");
