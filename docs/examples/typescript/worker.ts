// Runs the tasks of the queue "node", one at a time. SIGTERM stops it after the current task.
import { randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { api, type Schemas, unwrap, WAIT_MS } from "./cluster.js";

type Lease = Schemas["LeaseAnswer"];
type Call = Schemas["LeasedCallAnswer"];
/** `signal` aborts when the lease is lost. The next renewal reports `progress`. */
type Run = { signal: AbortSignal; progress?: unknown };

const LEASE_MS = 30_000;
const RENEW_EVERY_MS = Number(process.env.RENEW_EVERY_MS ?? LEASE_MS / 6);

// A task must not block the event loop, because that also blocks the renewal of its lease.
const tasks = new Map<string, (call: Call, run: Run) => Promise<unknown>>();

tasks.set("split", async ({ args: [text], kwargs: { separator = " " } }) =>
  String(text).split(String(separator)),
);

tasks.set("wait_for_file", async ({ args: [path] }, run) => {
  for (let checks = 1; !existsSync(String(path)); checks++) {
    run.progress = { checks };
    await sleep(100, undefined, { signal: run.signal });
  }
  return null;
});

tasks.set("throw", async ({ args: [message] }) => {
  throw new Error(String(message));
});

/** Shortens an error by code points, because the cluster rejects half of a surrogate pair. */
function shorten(error: string): string {
  return [...error].slice(0, 1_000).join("").replace(/\p{Surrogate}/gu, "\uFFFD");
}

/** Extends a lease until `finished` aborts, and throws if the lease is lost. */
async function renew({ token }: Lease, run: Run, finished: AbortSignal): Promise<never> {
  while (true) {
    await sleep(RENEW_EVERY_MS, undefined, { signal: finished });
    unwrap(
      await api.POST("/v1/leases/{token}/extend", {
        params: { path: { token } },
        body: { lease_ms: LEASE_MS, progress_value: run.progress },
      }),
    );
  }
}

/** Runs a task, and acks or fails its lease. */
async function settle(lease: Lease, run: Run) {
  const { call, call_error, token } = lease;
  const params = { path: { token } };
  const fail = (error: string, is_final: boolean) =>
    api.POST("/v1/leases/{token}/fail", {
      params,
      body: { error: shorten(error), is_final },
    });

  if (!call) return fail(call_error ?? "the payload is not a call", true);
  if (call.takes !== undefined) return fail("this worker does not fetch parent results", true);
  const task = tasks.get(call.name);
  if (!task) return fail(`unknown task ${call.name}`, false);
  let result_value: unknown;
  try {
    result_value = await task(call, run);
  } catch (error) {
    run.signal.throwIfAborted();
    return fail(String(error), false);
  }
  const acked = await api.POST("/v1/leases/{token}/ack", { params, body: { result_value } });
  const isRejected = [400, 413].includes(acked.response.status);
  return isRejected ? fail(`the result was rejected: ${acked.error?.detail}`, true) : acked;
}

async function work(lease: Lease): Promise<void> {
  const ended = new AbortController();
  const run: Run = { signal: ended.signal };
  renew(lease, run, ended.signal).catch((error) => ended.abort(error));
  try {
    unwrap(await settle(lease, run));
  } catch (error) {
    // Unless the task was cancelled, the cluster leases it again.
    console.error(`the outcome of task ${lease.task_id} was not recorded: ${error}`);
  } finally {
    ended.abort();
  }
}

let isStopping = false;
process.once("SIGTERM", () => (isStopping = true));

while (!isStopping) {
  const { leases } = unwrap(
    await api.POST("/v1/queues/{queue}/leases", {
      params: { path: { queue: "node" } },
      body: {
        worker: `${hostname()}:${process.pid}`,
        request_id: randomUUID(), // A retry with the same id returns the same lease.
        lease_ms: LEASE_MS,
        wait_ms: WAIT_MS,
      },
    }),
  );
  for (const lease of leases) await work(lease);
}
