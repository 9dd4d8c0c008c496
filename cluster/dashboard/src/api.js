// Communication with the node: API calls, the session, live updates and failover.
import { useEffect, useState } from "preact/hooks";
import { nonEmpty } from "./format.js";
import { withGroups } from "./groups.js";

const SILENT_MS = 4000;
const SILENT_MS_PER_QUEUE = 0.2; // Every update has all queues, which can take seconds.
const FIRST_UPDATE_MS_MAX = 32000;
const REFRESH_MS = 3000;
export const TIMEOUT_MS = 30000;
const DELAY_PER_WORK_TIME = 50; // A costly read that keeps the node busy for 0.1 s repeats after 5 s.
const DELAY_MS_MAX = 60000;

// What is known about the node. `roundTripMs` is the duration of the fastest request so far.
const node = { hasLeader: true, roundTripMs: Infinity, clockOffsetMs: 0 };
// The node's time. It may be a second behind but is never ahead, whatever the browser's clock says.
export const nodeNow = () => Math.round(performance.now() + node.clockOffsetMs);

export const session = { may: [] };
export const may = (operation) => session.may.includes(operation);
export const changed = () => dispatchEvent(new Event("changed"));

// Keep numbers that JavaScript would change, such as 64-bit ids and 1.0, as they were written.
const keepNumbers = (_key, value, context) =>
  typeof value === "number" && context && context.source !== String(value)
    ? JSON.rawJSON(context.source)
    : value;

// `json` is a body that is already encoded, and `isExact` is for responses with users' values.
export async function call(method, path, body, { signal, json, isExact } = {}) {
  const startedAt = performance.now();
  const response = await fetch(path, {
    method,
    headers: { "Raftq-Page": "1" },
    body: json ?? JSON.stringify(body),
    signal: signal ?? (method === "GET" ? AbortSignal.timeout(TIMEOUT_MS) : null),
  }).catch(() => Promise.reject(new Error("The node did not respond.")));
  const result = await response
    .text()
    .then((text) => JSON.parse(text || "{}", isExact ? keepNumbers : undefined))
    .catch((error) => (response.ok ? Promise.reject(error) : {}));
  node.roundTripMs = Math.min(node.roundTripMs, performance.now() - startedAt);
  if (response.ok) return result;
  const error = new Error(result.detail ?? `The node returned HTTP ${response.status}.`);
  throw Object.assign(error, { code: result.code, status: response.status });
}

export const url = (path, query = {}) =>
  `${path}?${new URLSearchParams(nonEmpty(query))}`.replace(/\?$/, "");
export const get = (path, query, options) => call("GET", url(path, query), undefined, options);
// Read the replicated state. Without a leader, this reads the node's own copy.
export const getState = (path, query, options) =>
  get(path, { ...query, consistency: !node.hasLeader && "stale" }, options);
export const readSession = async () => Object.assign(session, await get("page/session"));

// Fetch all pages of a list from the HTTP API.
export async function getAll(path, field, after) {
  const rows = [];
  for (let next = ""; next !== null;) {
    const page = await getState(path, { [after]: next });
    rows.push(...page[field]);
    next = page.next_after;
  }
  return rows;
}

const others = () => (session.origins ?? []).filter((each) => each !== location.origin);
const sendNoCors = (url, more) =>
  fetch(url, { mode: "no-cors", signal: AbortSignal.timeout(1500), ...more });

// An empty token signs out. Cookies are stored per host, so this is sent to every node.
export async function signIn(token) {
  await call("POST", "page/session", token);
  await readSession();
  const options = { method: "POST", credentials: "include", body: JSON.stringify(token) };
  await Promise.allSettled(others().map((each) => sendNoCors(`${each}/page/session`, options)));
  location.reload();
}

async function failOver() {
  try {
    const options = { redirect: "manual", signal: AbortSignal.timeout(1500) };
    const here = await fetch("page/session", options);
    const needsProxyLogin = here.type === "opaqueredirect" || [401, 403].includes(here.status);
    // A revoked token may do nothing.
    if (needsProxyLogin || !(await here.json()).may.length) location.reload();
  } catch {
    if (session.has_proxy_token) return; // The browser has no token for the nodes' own addresses.
    const probes = others().map((each) =>
      sendNoCors(`${each}/page/page.css?${Date.now()}`).then(() => each),
    );
    const origin = await Promise.any(probes).catch(() => null);
    if (origin) location.replace(`${origin}/${location.hash}`);
  }
}

function withRates(update, earlier) {
  const before = new Map(earlier.queues.map((each) => [each.queue, each]));
  const seconds = Math.max((update.now - earlier.now) / 1000, 1);
  for (const queue of update.queues) {
    const old = before.get(queue.queue) ?? queue;
    queue.inRate = (queue.enqueued - old.enqueued) / seconds;
    queue.outRate = Math.max(queue.counts.done - old.counts.done, 0) / seconds;
  }
  for (const [number, part] of Object.entries(update.parts ?? {})) {
    const old = earlier.parts?.[number];
    if (part.queues) withRates(part, old?.queues ? old : part);
  }
  return update;
}

// Return the nodes and queues, updated every second. A hidden tab disconnects, because browsers
// allow only six connections per host.
export function useLive() {
  const [live, setLive] = useState(null);
  useEffect(() => {
    let source,
      timer,
      silentMs = SILENT_MS,
      recent = [];
    const onTimeout = () => {
      if (!recent.length) silentMs = Math.min(2 * silentMs, FIRST_UPDATE_MS_MAX);
      source.close();
      setLive((last) => last && { ...last, isSilent: true });
      failOver().then(listen);
    };
    const resetTimeout = (ms) => {
      clearTimeout(timer);
      timer = setTimeout(onTimeout, ms);
    };
    function listen() {
      source?.close();
      clearTimeout(timer);
      if (document.hidden) return;
      resetTimeout(silentMs);
      source = new EventSource("page/live");
      source.onerror = () => resetTimeout(500);
      source.onmessage = (event) => {
        recent = [...recent.slice(-5), JSON.parse(event.data)];
        const update = recent.at(-1);
        silentMs = SILENT_MS + SILENT_MS_PER_QUEUE * update.queues.length;
        resetTimeout(silentMs);
        const hadLeader = node.hasLeader;
        node.hasLeader = Boolean(update.cluster.leader);
        node.clockOffsetMs = update.now - performance.now();
        if (node.hasLeader !== hadLeader) changed();
        setLive(withGroups(withRates(update, recent[0])));
      };
    }
    document.addEventListener("visibilitychange", listen);
    listen();
  }, []);
  return live;
}

// Poll `read` and return its `value`, and as `at` the node's time when that read began. After an
// `error`, the last value remains available. A read that `isCostly` for the node is repeated less
// often the longer it takes, not counting the network's latency.
export function useRead(read, key, { everyMs = REFRESH_MS, isCostly = false } = {}) {
  const [state, setState] = useState({});
  useEffect(() => {
    let timer,
      newest = 0;
    async function refresh() {
      clearTimeout(timer);
      if (document.hidden) return;
      const number = ++newest,
        at = nodeNow(),
        startedAt = performance.now();
      const found = await read().then(
        (value) => ({ value, at, error: null }),
        (error) => ({ error }),
      );
      if (number !== newest) return;
      setState((last) => ({ ...(last.key === key && last), ...found, key }));
      const workMs = isCostly ? performance.now() - startedAt - node.roundTripMs : 0;
      const delay = Math.max(everyMs, Math.min(DELAY_PER_WORK_TIME * workMs, DELAY_MS_MAX));
      timer = setTimeout(refresh, found.error ? REFRESH_MS : delay);
    }
    addEventListener("changed", refresh);
    document.addEventListener("visibilitychange", refresh);
    refresh();
    return () => {
      newest++;
      clearTimeout(timer);
      removeEventListener("changed", refresh);
      document.removeEventListener("visibilitychange", refresh);
    };
  }, [key]);
  return state.key === key ? state : {};
}
