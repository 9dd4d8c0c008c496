// A typed client that fails over between the nodes in RAFTQ_NODES.
import { setTimeout as sleep } from "node:timers/promises";
import createClient from "openapi-fetch";
import type { components, paths } from "./api.js";

export type Schemas = components["schemas"];

/** The duration of a long poll. It must be shorter than the timeout of an attempt. */
export const WAIT_MS = 5_000;
const ATTEMPT_TIMEOUT_MS = 8_000;
const REQUEST_TIMEOUT_MS = 60_000;
const RETRY_STATUSES = [429, 503, 504, 507];

const nodes = (process.env.RAFTQ_NODES ?? "http://127.0.0.1:7611").split(",");
const token = process.env.RAFTQ_TOKEN;
let current = 0;

/**
 * Sends a request to one node after another until it gets a definite response.
 * A failed attempt may have been executed, so every write carries a task id, request id or token.
 */
async function fetchWithFailover(request: Request): Promise<Response> {
  const { pathname, search } = new URL(request.url);
  const body = request.body ? await request.text() : undefined;
  const deadline = Date.now() + REQUEST_TIMEOUT_MS;
  let failure: unknown;
  while (Date.now() < deadline) {
    const node = current;
    let delayMs = 100;
    try {
      const response = await fetch(nodes[node] + pathname + search, {
        method: request.method,
        headers: request.headers,
        body,
        signal: AbortSignal.timeout(ATTEMPT_TIMEOUT_MS),
      });
      // Read the body here, because the node can also fail in the middle of its response.
      const text = await response.text();
      if (!RETRY_STATUSES.includes(response.status)) return new Response(text, response);
      failure = text;
      delayMs = 1_000 * Number(response.headers.get("Retry-After") ?? 0.1);
    } catch (error) {
      failure = error;
    }
    current = (node + 1) % nodes.length;
    await sleep(delayMs);
  }
  throw new Error(`no node completed ${request.method} ${pathname}`, { cause: failure });
}

export const api = createClient<paths>({
  baseUrl: nodes[0],
  headers: token ? { Authorization: `Bearer ${token}` } : {},
  fetch: fetchWithFailover,
});

/** Returns the body of a successful response, or throws its error. */
export function unwrap<T>({ data, error }: { data?: T; error?: Schemas["Problem"] }): T {
  if (data === undefined) throw new Error(`${error?.code}: ${error?.detail}`);
  return data;
}
