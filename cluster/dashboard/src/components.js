// Components that the views share. User-supplied text is only ever rendered as text nodes.
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { changed, may } from "./api.js";
import { useCall } from "./calls.js";
import { ago, link, number, timestamp } from "./format.js";
import { html } from "./html.js";
import { Paged } from "./paging.js";

export { html };
export const tone = (state) => (state === "lease ran out" ? "crashed" : (state ?? "unknown"));
export const State = ({ of }) => html`<span class="state ${tone(of)}">${of ?? "unknown"}</span>`;
export const TaskLink = ({ of }) =>
  html`<a href=${link("task", { id: of.id })}>${useCall(of) || of.name || of.id}</a>`;
export const QueueLink = ({ queue }) => html`<a href=${link("queue", { queue })}>${queue}</a>`;
export const Ago = ({ ms, now }) => html`<time title=${timestamp(ms)}>${ago(ms, now)}</time>`;
export const Counts = ({ of }) =>
  html`<span class="counts"
    >${Object.entries(of).map(([state, count]) => html`<span class="state ${state}">${number(count)} ${state}</span>`)}</span
  >`;
export const Notice = ({ coverage }) =>
  coverage?.notice && html`<p class="finding warning" role="note">${coverage.notice}</p>`;
// The reason why a value that an App's codecs have encrypted or offloaded is not shown.
export const Hidden = ({ why }) => html`<i class="dim">${why}</i>`;
export const showToast = (text) => dispatchEvent(new CustomEvent("toast", { detail: text }));
export const Problem = ({ error }) =>
  error && html`<p class="finding" role="alert">${error.message}</p>`;

// Render a result of `useRead`: its error, what its history lacks, and its value through `show`.
export function renderResult({ value, error, at }, show) {
  const stale = error && value ? ` The data below is from ${timestamp(at)}.` : "";
  return html`<${Problem} error=${error && Error(error.message.replace(/\.?$/, ".") + stale)} />
    <${Notice} coverage=${value?.coverage} />
    ${value ? show(value) : !error && html`<p class="dim">Loading…</p>`}`;
}

// Links that set the parameter `span` of the current view. The first choice is the default.
export function SpanChoice({ view, query, labels }) {
  const current = query.span in labels ? query.span : Object.keys(labels)[0];
  return html`<span class="choice">
    ${Object.entries(labels).map(([span, label]) => html`<a href=${link(view, { ...query, span })} aria-current=${span === current}>${label}</a>`)}
  </span>`;
}

// A column is [heading, cell renderer, CSS classes]. Narrow screens hide the class "wide". If the
// table `isStacked`, they show each row as a block, where the class "labelled" adds the heading.
// A table is paged and filtered by `textsOf`, unless it `isWhole` because its view bounds the rows.
export function Table({ rows, empty, isWhole, textsOf, ...table }) {
  if (!rows.length) return html`<p class="card dim">${empty}</p>`;
  const show = (shown) => html`<${Rows} ...${table} rows=${shown} />`;
  if (isWhole) return show(rows);
  return html`<${Paged} label=${table.label} rows=${rows} textsOf=${textsOf} show=${show} />`;
}

function Rows({ label, columns, rows, keyOf, isStacked }) {
  const cells = (row) =>
    columns.map(
      ([name, cell, kind]) => html`<td class=${kind} data-label=${name}>${cell(row)}</td>`,
    );
  return html`<div
    class="table ${isStacked ? "stacked" : ""}"
    role="region"
    aria-label=${label}
    tabindex="0"
  >
    <table>
      <thead>
        <tr>
          ${columns.map(([name, , kind]) => html`<th class=${kind}>${name}</th>`)}
        </tr>
      </thead>
      <tbody>
        ${rows.map(
          (row) =>
            html`<tr key=${keyOf?.(row)}>
              ${cells(row)}
            </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}

export function Details({ of }) {
  const known = Object.entries(of).filter(([, value]) => value || value === 0);
  return html`<dl class="card">
    ${known.map(
      ([name, value]) =>
        html`<dt>${name}</dt>
          <dd>${value}</dd>`,
    )}
  </dl>`;
}

export function Field({ label, value, ...input }) {
  return html`<label>${label}<input defaultValue=${value ?? ""} ...${input} /></label>`;
}

export const submitted = (act) => (event) => {
  event.preventDefault();
  act(Object.fromEntries(new FormData(event.target)));
};

// A button that is shown only if the token allows the operation `needs`. `ask` returns the content
// of an optional confirmation dialog, and `act` receives the values of the dialog's fields.
// It returns a message, or a response whose `is_changed` is false if it had no effect.
export function Action({ needs, label, title = label, ask, act }) {
  const [question, setQuestion] = useState(null);
  const [error, setError] = useState(null);
  const [isBusy, setBusy] = useState(false);
  const dialog = useRef();
  useLayoutEffect(() => dialog.current?.showModal(), [question]);
  const attempt = async (step, onError) => {
    if (isBusy) return;
    setBusy(true);
    setError(null);
    await step().catch(onError);
    setBusy(false);
  };
  const finish = async (fields) => {
    const result = await act(fields);
    dialog.current?.close();
    const outcome = result?.is_changed === false ? "nothing changed" : "done";
    showToast(typeof result === "string" ? result : `${label}: ${outcome}.`);
    changed();
  };
  const begin = async () => (ask ? setQuestion(await ask()) : finish());
  if (!may(needs)) return null;
  return html`<button
      aria-busy=${isBusy}
      onClick=${() => attempt(begin, (error) => showToast(error.message))}
    >
      ${label}
    </button>
    ${
      question &&
      html`<dialog ref=${dialog} aria-label=${title} onClose=${() => setQuestion(null)}>
        <form onSubmit=${submitted((fields) => attempt(() => finish(fields), setError))}>
          <h2>${title}</h2>
          ${question}<${Problem} error=${error} />
          <div class="row">
            <button type="button" onClick=${() => dialog.current.close()}>Back</button>
            <button class="main" aria-busy=${isBusy}>Confirm</button>
          </div>
        </form>
      </dialog>`
    }`;
}

export const withCode = (text) =>
  text.split("`").map((part, n) => (n % 2 ? html`<code>${part}</code>` : part));
