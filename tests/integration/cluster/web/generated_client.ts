// Calls the HTTP API through the client that test_generated_client.py generates.
import {Configuration, DefaultApi, DryRun, Job, ResponseError, Submitted} from "./client";

declare const process: {argv: string[]};
const api = new DefaultApi(new Configuration({basePath: process.argv[2]}));

function expect(actual: unknown, expected: unknown): void {
  const [left, right] = [actual, expected].map(value => JSON.stringify(value));
  if (left !== right) throw new Error(`expected ${right}, but got ${left}`);
}

async function runTask(): Promise<void> {
  const submitTasksRequest = {type: "add", payload: {a: 1}, unique: "sum", retry: {maxAttempts: 2}};
  const {id} = (await api.submitTasks({submitTasksRequest, idempotencyKey: "first"})) as Submitted;
  expect((await api.signalTaskByQuery({id, name: "a/b", body: {n: 1}})).id, id);
  const session = await api.openSession({openSessionRequest: {types: ["add"]}});
  const [{fence, payload}] = (await api.claimTasks({id: session.id, claimTasksRequest: {seq: 1, wait: 20}})).items;
  expect(payload, {a: 1});
  expect((await api.sendHeartbeat({id: session.id, sendHeartbeatRequest: {tasks: [{id, fence}]}})).lost, []);
  expect((await api.listWorkers()).items.length, 1);
  const results = [{id, fence, outcome: "completed" as const, result: {sum: 3}}];
  expect((await api.reportResults({id: session.id, reportResultsRequest: {results}})).items, ["applied"]);
  await api.closeSession({id: session.id});
  const task = await api.getTask({id});
  expect([task.state, task.result, task.attemptsMax], ["completed", {sum: 3}, 2]);
  expect(await api.getResult({id}), {sum: 3});
  await Promise.all([api.explainTask({id}), api.listSteps({id}), api.getTaskValues({id})]);
}

async function cancelBatch(): Promise<void> {
  const task = {type: "mail", queue: "mail/eu"};
  const batch = (await api.submitTasks({submitTasksRequest: [task, {...task, unique: {key: "k"}}]})) as Submitted[];
  await api.submitTasks({submitTasksRequest: {...task, dependsOn: [batch[0].id, {task: batch[1].id, on: "done"}]}});
  expect((await api.getQueueByQuery({name: task.queue})).name, task.queue);
  expect(((await api.cancelTasks({cancelTasksRequest: {queue: task.queue, dryRun: true}})) as DryRun).count, 3);
  expect(((await api.cancelTasks({cancelTasksRequest: {queue: task.queue}})) as Job).verb, "cancel");
  expect(await api.cancelTasks({cancelTasksRequest: {}}).catch((error: ResponseError) => error.response.status), 400);
}

async function main(): Promise<void> {
  await runTask();
  await cancelBatch();
  expect((await api.listTasks()).items.length, 4);
  // The client throws if a response lacks a list that the document declares.
  await Promise.all([api.listQueues(), api.listJobs(), api.listProblems(), api.listAudit(), api.getHistory()]);
  expect((await api.createKey({createKeyRequest: {name: "reader", role: ["read", "read"]}})).permissions, ["read"]);
}

main().catch(async error => {
  throw error instanceof ResponseError ? new Error(`${error.response.url}: ${await error.response.text()}`) : error;
});
