// The buttons of a task's view.
import { useRef, useState } from "preact/hooks";
import { call, get, may, nodeNow } from "./api.js";
import { BulkAction, Descendants } from "./bulk.js";
import { Action, Field, html } from "./components.js";
import { link, zone } from "./format.js";
import { escapeBidi } from "./html.js";
import { FromStep, Repair } from "./task-repair.js";
import { inOrder, reachesTaskAgain } from "./task-steps.js";

const KEEP = '"***"'; // The node keeps the stored argument.

function validated(label, text) {
  try {
    JSON.parse(text);
  } catch {
    throw new Error(`${label} is not valid JSON. A string needs double quotes, such as "text".`);
  }
  return text;
}

// The body is assembled from the typed text, because JavaScript would round large integers.
function editedArguments(fields, values) {
  const [args, kwargs] = [[], []];
  fields.forEach(({ key, label, text }, n) => {
    const typed = values[n].trim();
    if (!typed && typeof key === "string") return;
    const json = typed === text ? KEEP : validated(label, typed);
    if (typeof key === "string") kwargs.push(`${JSON.stringify(key)}:${json}`);
    else args.push(json);
  });
  const added = values.added.trim();
  if (added && !validated("The last field", added).startsWith("{"))
    throw new Error('More keyword arguments must be a JSON object, such as {"limit": 5}.');
  kwargs.push(added.slice(1, -1).trim());
  const step = JSON.stringify(values.from_step || null);
  return `{"args":[${args}],"kwargs":{${kwargs.filter(Boolean)}},"from_step":${step}}`;
}

// The part of a retry's dialog that shows what resumes, and offers to run steps again.
async function resumeFields({ task, steps, base, path }) {
  const { descendants } = await get(`${base}v1/resumes`, { task_ids: task.id });
  const records = steps ? inOrder(steps) : [];
  const points = await get(`${path}/restart-points`).catch(() => null);
  const hasReplayed = records.some(reachesTaskAgain);
  return html`<${Descendants} count=${descendants} isRetry />
    ${records.length > 0 && html`<${FromStep} records=${records} points=${points} />`}
    ${hasReplayed && html`<p class="dim">A replayed failure that you keep is repeated without running its step. To run only the failed steps again, select Repair instead.</p>`}`;
}

function RetrySteps({ record }) {
  const ask = async () =>
    html`<p>1 task will be retried.</p>
      ${await resumeFields(record)}`;
  async function act({ from_step }) {
    await call("POST", `${record.path}/retry`, { from_step: from_step || null });
    return "1 task retried.";
  }
  return html`<${Action} needs="retry_task" label="Retry" ask=${ask} act=${act} />`;
}

function SignalFields({ wait }) {
  const awaited = wait?.signals ?? [];
  const about = awaited.length
    ? `The task waits for ${awaited.join(" or ")}. Other signals are kept for later.`
    : "The signal is kept until the task waits for it.";
  // With several choices there is no default, so that nothing is approved by accident.
  const [chosen, setChosen] = useState(awaited.length === 1 ? awaited[0] : "");
  const types = new Map(Object.entries(wait?.value_types ?? {}));
  const type = types.get(chosen);
  const hint = type ? ` for ${type}` : chosen || !types.size ? ", optional" : "";
  return html`<p class="dim">${about}</p>
    <${Field}
      label="Signal"
      name="name"
      list="awaited"
      required
      autocomplete="off"
      autocapitalize="off"
      value=${chosen}
      onInput=${(event) => setChosen(event.target.value)}
    />
    <datalist id="awaited">${awaited.map((name) => html`<option value=${name} />`)}</datalist>
    <label
      >Value (JSON${hint})<textarea
        name="value"
        rows="3"
        spellcheck=${false}
        autocapitalize="off"
      />
    </label>`;
}

function SendSignal({ path, wait }) {
  const ask = () => html`<${SignalFields} wait=${wait} />`;
  async function act({ name, value }) {
    const more = value.trim() && `,"value":${validated("The value", value)}`;
    await call("POST", `${path}/signals`, null, {
      json: `{"name":${JSON.stringify(name)}${more}}`,
    });
    return `The signal ${name} was sent.`;
  }
  return html`<${Action} needs="signal" label="Send signal" ask=${ask} act=${act} />`;
}

// Starting a suspended task ends its wait in the same way as its time would.
function RunNow({ path, wait }) {
  if (wait && !wait.has_timeout) return null;
  const isTimeout = wait && wait.signals.length + wait.tasks.length > 0;
  const ask = () =>
    html`<p>The wait with the earliest deadline will time out, and the task will continue.</p>`;
  return html`<${Action}
    needs="edit"
    label=${isTimeout ? "Time out now" : "Run now"}
    ask=${isTimeout && ask}
    act=${() => call("PATCH", path, { delay_ms: 0 })}
  />`;
}

// The page refreshes behind the dialog, so this keeps the attempt that was shown when it opened.
function Restart({ path, status }) {
  const token = useRef();
  function ask() {
    token.current = status.token;
    return html`<p>The task runs again after its last recorded step, and uses up no attempt.</p>
      <p class="finding warning">
        The old attempt may still run, so effects may be repeated. If it stays blocked for a minute,
        its worker process restarts, with the other tasks in it.
      </p>`;
  }
  async function act() {
    const { is_changed } = await call("POST", `${path}/restart`, { token: token.current });
    return is_changed ? "1 task restarted." : "The attempt had already ended, so nothing changed.";
  }
  return html`<${Action} needs="restart" label="Restart" ask=${ask} act=${act} />`;
}

function CancelPermanently({ path }) {
  const ask = () =>
    html`<p>This task and its descendants will not resume. This cannot be undone.</p>`;
  const act = () => call("POST", `${path}/cancel`);
  return html`<${Action} needs="cancel" label="Cancel permanently" ask=${ask} act=${act} />`;
}

function CancelGracefully({ path, cancelByMs }) {
  const ask = () =>
    html`<p class="dim">
        The task can clean up after its current or next wait. It is cancelled when it has done so,
        or when the grace period ends.
      </p>
      <${Field}
        label="Grace period in minutes"
        name="minutes"
        type="number"
        min="1"
        required
        value="60"
      />`;
  async function act({ minutes }) {
    const { state } = await call("POST", `${path}/cancel`, { grace_ms: minutes * 60e3 });
    if (cancelByMs && cancelByMs <= nodeNow() + minutes * 60e3) return { is_changed: false };
    return state === "cancelled" ? "The task was cancelled." : "The cancellation was requested.";
  }
  return html`<${Action}
    needs="request_cancel"
    label="Request cancellation"
    ask=${ask}
    act=${act}
  />`;
}

function EditAndRetry({ record }) {
  const { path } = record;
  const fields = useRef();
  async function ask() {
    const { name, args, kwargs, secret, is_editable, hidden } = await get(
      `${path}/arguments`,
      {},
      { isExact: true },
    );
    const why = hidden ? `: the call is ${hidden}` : "";
    if (!is_editable)
      throw new Error(`The arguments of this task cannot be edited${why}. Retry it unchanged.`);
    fields.current = [...args.entries(), ...Object.entries(kwargs)].map(([key, value]) => ({
      key,
      label: `${typeof key === "string" ? key : `Argument ${key + 1}`}${secret.includes(key) ? " (secret)" : ""}`,
      text: escapeBidi(JSON.stringify(value)),
    }));
    const field = ({ label, text }, n) =>
      html`<label
        >${label}<textarea
          name=${n}
          rows=${Math.min(Math.ceil(text.length / 45), 8)}
          spellcheck=${false}
          autocapitalize="off"
          defaultValue=${text}
        />
      </label>`;
    const options = record.status?.options ?? {};
    const keys = ["unique", "order", "limit", "fair", "debounce"]
      .filter((kind) => (options[`${kind}_key`] ?? name) !== name)
      .map((kind) => `${kind} key`)
      .join(", ");
    const warning = `The task keeps its ${keys}. If a key depends on an argument that you change, enqueue a new call instead, which runs all steps again.`;
    return html`<p class="dim">
        ${`Each argument of ${name} is JSON. "***" keeps the stored value, and an empty field removes a keyword argument.`}
      </p>
      ${keys && html`<p>${warning}</p>`} ${fields.current.map(field)}
      <label
        >More keyword arguments<textarea
          name="added"
          rows="1"
          spellcheck=${false}
          placeholder=${'{"name": "value"}'}
        />
      </label>
      ${await resumeFields(record)}`;
  }
  async function act(values) {
    await call("POST", `${path}/retry`, null, { json: editedArguments(fields.current, values) });
    return "1 task retried.";
  }
  return html`<${Action} needs="retry_task" label="Edit and retry" ask=${ask} act=${act} />`;
}

function Edit({ path, status }) {
  const fields = () =>
    html`<${Field}
        label="Priority, 0 (first) to 9"
        name="priority"
        type="number"
        min="0"
        max="9"
        required
        value=${status.priority}
      />
      <${Field} label="Not before (${zone()})" name="at" type="datetime-local" />`;
  async function edit({ priority, at }) {
    const start = at ? Date.parse(at) : null;
    await call("PATCH", path, { priority: +priority, not_before_at_ms: start });
    const isMoved = start !== null && start !== status.not_before_at_ms;
    return { is_changed: isMoved || +priority !== status.priority };
  }
  return html`<${Action} needs="edit" label="Edit" ask=${fields} act=${edit} />`;
}

function Erase({ path, task }) {
  const ask = () =>
    html`<p>
      Erase this task's arguments, result, errors and logs from every node? This cannot be undone.
    </p>`;
  async function act() {
    await call("DELETE", `${path}/record`);
    location.replace(link("tasks", { queue: task.queue }));
    return "The record was erased.";
  }
  return html`<${Action} needs="erase" label="Erase" ask=${ask} act=${act} />`;
}

export function Actions({ record }) {
  const { task, status, path, isFinished, steps } = record;
  const hasSteps = (steps?.steps.length > 0 || steps?.failures?.length > 0) && may("retry_task");
  const isDurable = Boolean(steps?.wait || steps?.steps.length || steps?.rounds);
  const waits = ["ready", "scheduled", "blocked"].includes(status?.state);
  const bulkAction = (action, label) =>
    html`<${BulkAction} action=${action} label=${label} wanted=${{ ids: [task.id] }} />`;
  return [
    task.state === "dead" && [
      hasSteps ? html`<${RetrySteps} record=${record} />` : bulkAction("redrive", "Retry"),
      steps?.failures?.some(reachesTaskAgain) && html`<${Repair} record=${record} />`,
      task.name && html`<${EditAndRetry} record=${record} />`,
      bulkAction("discard", "Discard"),
    ],
    steps &&
      !isFinished &&
      !steps.is_closed &&
      html`<${SendSignal} path=${path} wait=${steps.wait} />`,
    status?.state === "scheduled" && html`<${RunNow} path=${path} wait=${steps?.wait} />`,
    status?.state === "leased" && html`<${Restart} path=${path} status=${status} />`,
    record.is_resumable && html`<${CancelPermanently} path=${path} />`,
    waits && html`<${Edit} path=${path} status=${status} />`,
    !task.finished_at_ms &&
      isDurable &&
      html`<${CancelGracefully} path=${path} cancelByMs=${steps.cancel_by_ms} />`,
    !task.finished_at_ms && bulkAction("cancel", "Cancel"),
    isFinished && html`<${Erase} path=${path} task=${task} />`,
  ];
}
