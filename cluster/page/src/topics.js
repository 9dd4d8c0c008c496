// Topics: which queues listen to which patterns.
import { call, getAll, useRead } from "./node.js";
import { Action, Field, html, shown, Table } from "./parts.js";
import { link } from "./words.js";

const change = (verb, { queue, ...body }) =>
  call("POST", `v1/queues/${encodeURIComponent(queue)}/${verb}`, body);

export function Topics() {
  const found = useRead(() => getAll("v1/bindings", "bindings", "after_binding"));
  const unbind = ({ queue, pattern, options }) =>
    html`<${Action}
      needs="unbind"
      label="Unbind"
      ask=${() => html`<p>Let ${queue} miss what is published on ${pattern} from now on?</p>`}
      act=${() => change("unbind", { queue, pattern, name: options?.name })}
    />`;
  const columns = [
    ["Pattern", (each) => each.pattern, "text"],
    ["Queue", ({ queue }) => html`<a href=${link("queue", { queue })}>${queue}</a>`, "text"],
    ["Task", (each) => each.options?.name, "text"],
    ["Actions", unbind, "number"],
  ];
  const fields = html`<${Field} label="Queue" name="queue" required />
    <${Field} label="Pattern: * is one word, # any number" name="pattern" required />`;
  const keyOf = (each) => `${each.queue} ${each.pattern} ${each.options?.name}`;
  return html`<div class="row head">
      <h1>Topics</h1>
      <${Action}
        needs="bind"
        label="Bind a queue"
        ask=${() => fields}
        act=${(given) => change("bind", given)}
      />
    </div>
    ${shown(found, (rows) => html`<${Table} label="Bindings" columns=${columns} rows=${rows} keyOf=${keyOf} empty="No queue listens to a topic." />`)}`;
}
