// The Topics view: the bindings between topic patterns and queues.
import { call, getAll, may, useRead } from "./api.js";
import { Action, Field, html, renderResult, Table } from "./components.js";
import { link } from "./format.js";

const change = (verb, { queue, ...body }) =>
  call("POST", `v1/queues/${encodeURIComponent(queue)}/${verb}`, body);

export const Topics = () =>
  may("bindings")
    ? html`<${Bindings} />`
    : html`<h1>Topics</h1>
        <p class="card dim">Topics need a token for all queues.</p>`;

function Bindings() {
  const found = useRead(() => getAll("v1/bindings", "bindings", "after_binding"));
  const unbind = ({ queue, pattern, options }) =>
    html`<${Action}
      needs="unbind"
      label="Unbind"
      ask=${() => html`<p>Stop copying tasks published on ${pattern} to ${queue}?</p>`}
      act=${() => change("unbind", { queue, pattern, name: options?.name })}
    />`;
  const columns = [
    ["Pattern", (each) => each.pattern, "text"],
    ["Queue", ({ queue }) => html`<a href=${link("queue", { queue })}>${queue}</a>`, "text"],
    ["Task", (each) => each.options?.name, "text"],
    ["Actions", unbind, "number"],
  ];
  const fields = html`<${Field} label="Queue" name="queue" required />
    <${Field}
      label="Pattern (* matches one word, # any number of words)"
      name="pattern"
      required
    />`;
  const keyOf = (each) => `${each.queue} ${each.pattern} ${each.options?.name}`;
  return html`<div class="row head">
      <h1>Topics</h1>
      <${Action}
        needs="bind"
        label="Bind a queue"
        ask=${() => fields}
        act=${(values) => change("bind", values)}
      />
    </div>
    ${renderResult(found, (rows) => html`<${Table} label="Bindings" isStacked columns=${columns} rows=${rows} keyOf=${keyOf} textsOf=${(each) => [each.pattern, each.queue, each.options?.name]} empty="No bindings." />`)}`;
}
