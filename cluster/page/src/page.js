// The frame: signing in, and the view that the address names.
import { render } from "preact";
import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import { Cluster } from "./cluster.js";
import { may, readSession, session, signIn, useLive } from "./node.js";
import { Overview } from "./overview.js";
import { Field, html, Problem, submitted } from "./parts.js";
import { Queue, Queues } from "./queues.js";
import { Schedules } from "./schedules.js";
import { Task } from "./task.js";
import { Dead, Tasks } from "./tasks.js";
import { link } from "./words.js";
import { Topics } from "./topics.js";
import { Workers } from "./workers.js";

const MENU = { Overview, Queues, Tasks, Dead, Workers, Schedules, Topics, Cluster };
const VIEWS = Object.entries({ ...MENU, Queue, Task });
const TOLD_MS = 10000;

function SignIn() {
  const [error, setError] = useState(null);
  return html`<main class="narrow">
    <h1>raftq</h1>
    <form class="card" onSubmit=${submitted(({ token }) => signIn(token).catch(setError))}>
      <${Field}
        label="Token"
        name="token"
        type="password"
        autocomplete="current-password"
        required
        autofocus
      />
      <p class="dim">It needs the role view, operate or admin.</p>
      <${Problem} error=${error} /><button class="main">Sign in</button>
    </form>
  </main>`;
}

function Told() {
  const [told, setTold] = useState(null);
  useEffect(() => addEventListener("told", setTold), []);
  useEffect(() => {
    const timer = setTimeout(setTold, TOLD_MS, null);
    return () => clearTimeout(timer);
  }, [told]);
  return html`<div role="status" class=${told && "told"}>${told?.detail}</div>`;
}

function Frame() {
  const live = useLive();
  const [hash, setHash] = useState(location.hash);
  useLayoutEffect(
    () =>
      addEventListener("hashchange", () => {
        setHash(location.hash);
        document.querySelector("main").focus();
        scrollTo(0, 0);
      }),
    [],
  );
  const [path, query] = hash.slice(2).split("?");
  const [title, View] = VIEWS.find(([name]) => name.toLowerCase() === path) ?? VIEWS[0];
  document.title = `${title} · raftq`;
  const entry = (name) =>
    html`<a href=${link(name.toLowerCase())} aria-current=${name.startsWith(title)}>${name}</a>`;
  return html`<header class="row">
      <b>raftq</b>
      <nav class="row">${Object.keys(MENU).map(entry)}</nav>
      <span class="dim">${session.name}${live && ` at ${live.cluster.node}`}</span
      >${session.name && html`<button onClick=${() => signIn("")}>Sign out</button>`}
    </header>
    <main tabindex="-1">
      <${Problem}
        error=${live?.isSilent && Error("This node is silent, and what you see is old. Looking for another…")}
      />
      ${live ? html`<${View} key=${hash} live=${live} query=${Object.fromEntries(new URLSearchParams(query))} />` : "Connecting…"}<${Told} />
    </main>`;
}

readSession().then(() => render(html`<${may("tasks") ? Frame : SignIn} />`, document.body));
