// The section of a task's view that follows its feed and applies the retry markers.
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { get, may } from "./api.js";
import { html, Problem, Table } from "./components.js";
import { number, pluralize } from "./format.js";
import { valueCell } from "./task-steps.js";

const ITEMS_MAX = 2000;
const CHARACTERS_MAX = 1e6;
const WAIT_MS = 10000; // The relay to another group allows 20 seconds.
const PAUSE_MS = 100;
const RETRY_MS = 2000;
const NEAR_END_PIXELS = 30;

// Add a page to the feed. A retry marker replaces the items that it discards.
function withPage(feed, page) {
  let { items, position, isCut } = feed;
  items = [...items];
  for (const item of page.items) {
    const [from, count] = [position + 1, items.length];
    if (item.kind === "retry")
      items = items.filter(
        (old) =>
          old.kind !== "item" || old.step !== item.step || old.position <= item.discard_after,
      );
    items.push(
      item.kind === "item"
        ? item
        : { ...item, from, discarded: count - items.length, isPartial: isCut },
    );
    position = item.position;
  }
  let [first, characters] = [items.length, 0];
  while (first > 0 && items.length - first < ITEMS_MAX && characters < CHARACTERS_MAX)
    characters += items[--first].value_base64.length;
  return {
    items: items.slice(first),
    position: page.position,
    cursor: page.cursor,
    isCut: isCut || first > 0,
    isFinished: page.is_finished,
  };
}

// Long polling passes through the relay to other groups, which a stream of events would not. A
// hidden tab pauses, because browsers allow only six connections per host. A dead task can be
// retried, so a change of `state` or `end` resumes a feed that has finished.
function useFeed(path, end, state) {
  const latest = useRef();
  const start = Math.max(end - ITEMS_MAX, 0);
  const unread = { items: [], position: start, cursor: start, isCut: start > 0 };
  latest.current ??= unread;
  const [shown, setShown] = useState(latest.current);
  const [isVisible, setVisible] = useState(!document.hidden);
  useEffect(() => {
    const update = () => setVisible(!document.hidden);
    document.addEventListener("visibilitychange", update);
    return () => document.removeEventListener("visibilitychange", update);
  }, []);
  useEffect(() => {
    if (!isVisible) return;
    const stop = new AbortController();
    async function follow() {
      while (!stop.signal.aborted) {
        const query = { after: latest.current.cursor, wait_ms: WAIT_MS };
        const signal = AbortSignal.any([stop.signal, AbortSignal.timeout(3 * WAIT_MS)]);
        const read = await get(`${path}/items`, query, { signal, isExact: true }).then(
          (page) => ({ page }),
          (error) => ({ error }),
        );
        if (stop.signal.aborted) return;
        if (read.page) latest.current = withPage(latest.current, read.page);
        // After a restore from a backup, the feed has other items.
        if (read.error?.code === "conflict") latest.current = unread;
        setShown({ ...latest.current, error: read.error });
        if (read.page?.is_finished) return;
        await new Promise((resolve) => setTimeout(resolve, read.error ? RETRY_MS : PAUSE_MS));
      }
    }
    follow();
    return () => stop.abort();
  }, [isVisible, state, end]);
  return shown;
}

// Consecutive strings of one name and step, such as a model's tokens, can form one row.
function rowsOf(items, isJoined) {
  const rows = [];
  for (const item of items) {
    const last = rows.at(-1);
    const isSame = last?.kind === "item" && last.name === item.name && last.step === item.step;
    const isText = typeof item.value === "string";
    if (isSame && isJoined && isText && last.text !== undefined) {
      last.text += item.value;
      last.until = item.position;
    } else if (isSame && item.value_hidden && last.value_hidden) last.until = item.position;
    else rows.push({ ...item, text: isText && isJoined ? item.value : undefined });
  }
  return rows;
}

function content(row) {
  if (row.kind === "retry")
    return html`<span class="failed"
      >${`The code ran again and discarded ${pluralize(row.discarded, "item")}${row.isPartial ? " or more" : ""}.`}</span
    >`;
  if (row.kind === "gap")
    return html`<span class="failed">These items are no longer available.</span>`;
  return row.text === undefined ? valueCell(row) : html`<code>${row.text}</code>`;
}

function positions(row) {
  const [first, last] = row.kind === "gap" ? [row.from, row.position] : [row.position, row.until];
  return last > first ? `${number(first)}–${number(last)}` : number(first);
}

function LiveFeed({ path, end, state }) {
  const { items, isCut, isFinished, error } = useFeed(path, end, state);
  const [isJoined, setJoined] = useState(true);
  const box = useRef();
  const isAtEnd = useRef(true);
  useLayoutEffect(() => {
    const table = box.current.querySelector(".table");
    if (table && isAtEnd.current) table.scrollTop = table.scrollHeight;
  });
  function onScroll({ target }) {
    isAtEnd.current =
      target.scrollHeight - target.scrollTop - target.clientHeight < NEAR_END_PIXELS;
  }
  const columns = [
    ["Item", (row) => (row.kind === "item" ? html`<b>${row.name}</b>` : html`<i>${row.kind}</i>`)],
    ...(items.some((each) => each.step) ? [["Step", (row) => row.step]] : []),
    ["Value", content, "text"],
    ["Position", positions, "number nowrap dim"],
  ];
  return html`<div class="row head">
      <h2>Feed${!isFinished && !error && html` <span class="dim">(live)</span>`}</h2>
      <label class="check"
        ><input type="checkbox" checked=${isJoined} onChange=${() => setJoined(!isJoined)} />Join
        strings</label
      >
    </div>
    <${Problem} error=${error} />
    <div class="feed" ref=${box} onScrollCapture=${onScroll}>
      <${Table}
        label="Feed"
        isWhole
        isStacked
        columns=${columns}
        rows=${rowsOf(items, isJoined)}
        keyOf=${(row) => row.position}
        empty="Loading…"
      />
    </div>
    ${isCut && html`<p class="hint dim">Only the newest items are shown. <code>raftq task follow</code> prints all.</p>`}`;
}

export function Feed({ record: { path, status, task } }) {
  const last = useRef(); // One failed read of the status must not restart the feed.
  last.current = status ?? last.current;
  const { feed_position, state } = last.current ?? {};
  if (!feed_position || !may("feed")) return null;
  return html`<${LiveFeed}
    key=${task.sequence}
    path=${path}
    end=${feed_position}
    state=${state}
  />`;
}
