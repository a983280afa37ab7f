// The gateway's page. It reuses the notebook's views, each with a substitute for its widget model: updates arrive on
// one stream, and each outgoing message is an HTTP request (agentbook/gateway/page.py).

import card from "./card.js";
import dashboard from "./dashboard.js";
import { bdi, make, unsent } from "./dom.js";
import { Problem, events, pause, request, token } from "./page_client.js";
import { proofForm } from "./page_proofs.js";
import { StartForm } from "./page_start.js";
import { useUnsentOf } from "./page_unsent.js";

const TYPING = 150; // milliseconds after the last key until a filter is applied

const [main, nav, who, offline] = ["main", "nav", "#caller", "#offline"].map((each) => document.querySelector(each));

const addressOf = (run) => `#/runs/${encodeURIComponent(run)}`;
const openRun = (run) => location.assign(addressOf(run));
const entitle = (...parts) => (document.title = [...parts, "agentbook"].filter(Boolean).join(" · "));

class Model {
  // `handlers` process the messages that need no HTTP request, by type.
  constructor(widget, handlers, run) {
    this.run = run;
    this.listeners = new Set();
    // Every stream starts with snapshots.
    this.handlers = {
      snapshot: ({ id, part }) => queueMicrotask(() => this.tell({ type: "done", id, part })),
      ...handlers,
    };
    this.close = widget.render({ model: this, el: main });
  }

  on(event, listener) {
    if (event === "msg:custom") this.listeners.add(listener);
  }

  off(_, listener) {
    this.listeners.delete(listener);
  }

  tell(message) {
    this.listeners.forEach((listener) => listener(message));
  }

  send(message) {
    if (message.type in this.handlers) this.handlers[message.type](message);
    else this.post(message);
  }

  // Never retry automatically: by then the run may differ from what the user saw.
  async post({ run = this.run, ...message }) {
    const { id, part } = message;
    const failed = (problem) => ({
      type: "error",
      id,
      part,
      message: problem.message + (problem.final ? "" : " Try again when the server is back."),
    });
    const path = run === undefined ? "page/messages" : `page/runs/${encodeURIComponent(run)}/messages`;
    const reply = await request(path, JSON.stringify(message)).catch(failed);
    this.tell(reply);
    if (message.type === "fork" && reply.run) openRun(reply.run);
  }
}

// A screen has its `model`, the `query` of its stream, and `tell`, which receives the stream's messages.

function runScreen(run) {
  const query = { run, tabs: "" };
  // The stream carries a tab only once the user has opened it, and the graph only while it is shown.
  const snapshot = ({ id, part }) => {
    if (!part) return queueMicrotask(() => model.tell({ type: "done", id }));
    query.tabs += ` ${part}`;
    return connect();
  };
  const hide = ({ part }) => {
    query.tabs = query.tabs.replace(` ${part}`, "");
    if (!connection.signal.aborted) connect(); // otherwise the screen is being closed
  };
  let shown;
  const links = {
    show_original: () => openRun(shown.original),
    show_newest: () => openRun(shown.tries.newest),
    show_try: (message) => openRun(message.run),
  };
  const model = new Model(card, { snapshot, hide, ...links }, run);
  main.append(proofForm(run));
  const tell = (_, message) => {
    const { frame } = message.chat ?? message;
    if (frame) {
      entitle(frame.title);
      shown = frame;
    }
    model.tell(message);
  };
  return { model, query, tell };
}

function runsScreen(pending, batch, mayStart) {
  const form = mayStart && !pending && !batch ? new StartForm(openRun) : undefined;
  if (form) main.append(form.root);
  const query = { pending, batch, more: 0 };
  let typing;
  const ask = (change) => {
    Object.assign(query, change);
    clearTimeout(typing);
    typing = setTimeout(connect, TYPING);
  };
  const model = new Model(dashboard, {
    open: ({ run }) => openRun(run),
    more: () => ask({ more: query.more + 1 }),
    find: ({ type, id, ...change }) => ask(change),
    batch: ({ name }) => location.assign(name ? `#/batches/${encodeURIComponent(name)}` : "#/"),
  });
  const tell = (_, message) => {
    if (message.dashboard) message.dashboard.pending = false; // show the table, which links a question to its run
    model.tell(message);
  };
  entitle(batch, pending ? "Needs you" : "Runs");
  return { model, query, tell, form };
}

/** @type {ab.Caller | undefined} */
let caller; // the token's owner, once the gateway has identified it
let screen;
let connection;

function clear() {
  connection?.abort();
  screen?.model.close();
  screen = undefined;
  offline.textContent = "";
  main.replaceChildren();
  entitle();
}

// Remove the token from the URL immediately, so that it does not leak through a link or a bookmark.
function navigate() {
  const given = location.hash.match(/[#?]token=(.*)/);
  if (given) {
    token.value = given[1];
    history.replaceState(null, "", location.hash.slice(0, given.index) || "#/");
    showCaller(undefined);
  }
  clear();
  if (token.value) connect();
  else askForLink("This page needs a link with a token.");
}

function openScreen() {
  if (caller.run && !location.hash.startsWith("#/runs/")) history.replaceState(null, "", addressOf(caller.run));
  const address = location.hash || "#/";
  for (const link of /** @type {HTMLAnchorElement[]} */ ([...nav.children]))
    link.setAttribute("aria-current", link.hash === address && "page");
  const run = new URLSearchParams(address.replace("#/runs/", "run=")).get("run");
  const batch = new URLSearchParams(address.replace("#/batches/", "batch=")).get("batch") ?? "";
  main.focus({ preventScroll: true });
  return run ? runScreen(run) : runsScreen(address === "#/pending", batch, caller.may.includes("run"));
}

// Use one stream, and none while the page is hidden: a browser allows six connections per server across all tabs.
async function connect() {
  connection?.abort();
  const { signal } = (connection = new AbortController());
  while (token.value && !document.hidden && !signal.aborted) {
    try {
      return await follow(signal);
    } catch (problem) {
      if (!(problem instanceof Problem)) throw problem;
      if (signal.aborted) break;
      if (problem.final) return refused(problem);
      const said = `${problem.message} Reconnecting…`;
      if (offline.textContent !== said) offline.textContent = said;
      await pause();
    }
  }
}

async function follow(signal) {
  const found = await request("page/caller");
  if (!caller && !signal.aborted) await token.keep(found);
  if (signal.aborted) return;
  showCaller(found);
  if (!screen) main.replaceChildren();
  const { form, query, tell } = (screen ??= openScreen());
  form?.offer(caller.agents);
  for await (const [view, message] of events(`page/stream?${new URLSearchParams(query)}`, signal)) {
    if (view === "page") throw new Problem(message);
    offline.textContent = "";
    tell(view, { ...message, id: undefined }); // a view accepts any message that has no id
  }
}

/** @param {ab.Caller | undefined} found */
function showCaller(found) {
  caller = found;
  useUnsentOf(caller?.name);
  const may = caller?.may ?? [];
  document.body.dataset.may = may.join(" ");
  nav.hidden = !caller || Boolean(caller.run);
  who.hidden = !caller;
  const limit = may.includes("talk") ? " · may answer" : " · may read";
  who.firstElementChild.replaceChildren(bdi(caller?.name), may.includes("run") ? "" : limit);
}

function notice(title, ...parts) {
  clear();
  main.append(
    make("section", { class: "page-panel" }, make("h2", {}, make("span", { role: "alert" }, title)), ...parts),
  );
}

/** @param {Problem} problem */
function refused({ status, message }) {
  if (status === 401) askForLink("This link is invalid.", "It has expired, was revoked, or is incomplete. ");
  else if (!caller) askForLink("This link does not give access to the page.", `${message} `);
  else
    notice(
      "Cannot show this page.",
      make("p", {}, message),
      make("p", {}, make("a", { href: "." }, caller.run ? "Back to your run" : "Back to all runs")),
    );
}

function askForLink(title, why) {
  token.forget();
  showCaller(undefined);
  const label = "Paste a link or a token";
  const field = make("input", {
    type: "password",
    placeholder: label,
    "aria-label": label,
    required: true,
    autocomplete: "off",
  });
  const form = make("form", {}, field, make("button", {}, "Open"));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    token.value = field.value.trim().split("token=").at(-1);
    navigate();
  });
  const [serve, issue] = ["agentbook serve", "agentbook token NAME --for talk"].map((command) =>
    make("code", {}, command),
  );
  const own = make(
    "p",
    {},
    "If that is you: ",
    serve,
    " prints your link when it starts, and ",
    issue,
    " creates one for a colleague.",
  );
  const back = token.ofBrowser()
    ? make(
        "p",
        {},
        "This browser is still signed in with another link. ",
        make("a", { href: "." }, "Continue with that link"),
      )
    : "";
  notice(title, make("p", {}, why, "Ask the person who runs this server for a link."), back, own, form);
}

who.querySelector("button").addEventListener("click", () => {
  unsent().clear();
  askForLink("You are signed out.");
});
document.addEventListener("visibilitychange", connect);
window.addEventListener("hashchange", navigate);
navigate();
