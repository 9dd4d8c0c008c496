// The entry point: sign-in, navigation, and the view that the URL selects.
import { render } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";
import { Cluster } from "./cluster.js";
import { may, readSession, session, signIn, useLive } from "./api.js";
import { Overview } from "./overview.js";
import { Field, html, Problem, submitted } from "./components.js";
import { Queue, Queues } from "./queues.js";
import { Dead, Errors } from "./errors.js";
import { Statistics } from "./statistics.js";
import { Workflow, Workflows } from "./workflows.js";
import { Schedule, Schedules } from "./schedules.js";
import { Task } from "./task.js";
import { Tasks } from "./tasks.js";
import { link } from "./format.js";
import { GroupBanner } from "./groups.js";
import { Topics } from "./topics.js";
import { Workers } from "./workers.js";

const MENU = {
  Overview,
  Queues,
  Tasks,
  Statistics,
  Errors,
  Dead,
  Workflows,
  Schedules,
  Workers,
  Topics,
  Cluster,
};
const VIEWS = Object.entries({ ...MENU, Queue, Task, Workflow, Schedule });
const TOAST_MS = 10000;
const RETRY_MS = 2000;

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
      <p class="dim">The token needs the role view, operate or admin.</p>
      <${Problem} error=${error} /><button class="main">Sign in</button>
    </form>
  </main>`;
}

function Toast() {
  const [toast, setToast] = useState(null);
  // The timer restarts in the listener. An effect runs later, when the old timer may have fired.
  useLayoutEffect(() => {
    let timer;
    addEventListener("toast", (event) => {
      clearTimeout(timer);
      timer = setTimeout(setToast, TOAST_MS, null);
      setToast(event);
    });
  }, []);
  return html`<div role="status" class=${toast && "toast"}>${toast?.detail}</div>`;
}

function Staleness({ live }) {
  const text = live.isSilent
    ? "This node is not responding, so the data is stale. Trying another node…"
    : !live.cluster.leader &&
      `${live.cluster.node} has no leader, so the data may be stale and changes will fail.`;
  return text && html`<p class="banner" role="alert">${text}</p>`;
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
      <nav class="row">
        ${Object.keys(MENU)
          .filter((name) => name !== "Topics" || may("bindings"))
          .map(entry)}
      </nav>
      <span class="dim">${session.name}${live && ` at ${live.cluster.node}`}</span
      >${session.name && !session.has_proxy_token && html`<button onClick=${() => signIn("")}>Sign out</button>`}
    </header>
    ${live && html`<${Staleness} live=${live} /><${GroupBanner} live=${live} />`}
    <main tabindex="-1">
      ${live ? html`<${View} key=${hash} live=${live} query=${Object.fromEntries(new URLSearchParams(query))} />` : "Connecting…"}<${Toast} />
    </main>`;
}

const start = () =>
  readSession().then(
    () => render(html`<${may("tasks") ? Frame : SignIn} />`, document.body),
    (error) => {
      render(html`<main><${Problem} error=${error} /></main>`, document.body);
      if (!error.status || error.status >= 500) setTimeout(start, RETRY_MS);
    },
  );
start();
