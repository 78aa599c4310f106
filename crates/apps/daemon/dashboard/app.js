// The dashboard's state, the loops that keep it current, and the actions of its buttons.
//
// Each loop runs by itself, so a host that is down delays only the data that comes from it.

import { call, followEvents, stream, token } from "./api.js";
import * as views from "./views.js";

const INTERVAL_MS = 1000;
// A browser has six connections to a host, and two of them are streams.
const SAMPLERS = 2;
const MAX_SAMPLED_WORKLOADS = 40;
const SAMPLE_TIMEOUT_MS = 1500;
// Each list of the volumes asks the hosts that have them.
const VOLUME_INTERVAL_MS = 5000;
const MAX_EVENTS = 300;
const MAX_LOG_CHARS = 50_000;

const element = (id) => document.getElementById(id);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const workloadPath = (name) => `workloads/${encodeURIComponent(name)}`;

const state = {
  role: null, cluster: null, workloads: [], volumes: [], jobs: [], events: [], samples: new Map(), log: "",
  selected: null,
  // The events that have arrived since the last refresh has started. The page shows no event that is newer than its hosts.
  newEvents: [],
  // When the daemon last read the store, by this page's clock.
  readAt: 0,
  // Why the last refresh has failed, and why the last action has.
  fault: null, error: null,
  // The jobs that this page has started, and whose end it has not seen.
  ownJobs: new Set(),
};
// Each aborts a stream, which its loop then opens again.
const streams = { events: new AbortController(), log: new AbortController() };
let confirmed = null;
let lastRefresh = Promise.resolve();
let isRefreshQueued = false;

function render() {
  const [isSignedIn, log] = [Boolean(token.get()), element("log")];
  const followsLog = !log || log.scrollHeight - log.scrollTop - log.clientHeight < 8;
  element("login").hidden = isSignedIn;
  element("main").classList.toggle("is-old", performance.now() - state.readAt > views.FRESH_MS);
  views.patch(element("session"), isSignedIn ? views.session(state) : []);
  views.patch(element("main"), isSignedIn ? views.main(state) : []);
  if (followsLog) element("log")?.scrollTo(0, element("log").scrollHeight);
}

function signOut(reason) {
  token.clear();
  Object.values(streams).forEach((own) => own.abort());
  Object.assign(state, { role: null, cluster: null, workloads: [], volumes: [], events: [], newEvents: [], log: "", fault: null, error: null });
  element("login-error").textContent = reason;
  render();
  element("token").focus();
}

function select(name) {
  Object.assign(state, { selected: name, log: "" });
  streams.log.abort();
}

// Reads the cluster, and renders it. Refreshes never overlap, so an older response cannot replace a newer one.
function refresh() {
  if (!isRefreshQueued) {
    isRefreshQueued = true;
    lastRefresh = lastRefresh.then(async () => {
      isRefreshQueued = false;
      if (token.get()) await readCluster();
    });
  }
  return lastRefresh.then(render);
}

async function readCluster() {
  try {
    state.role ??= await call("GET", "role");
    const eventCount = state.newEvents.length;
    // The hosts are read last, so that a host from which a workload has failed over is not shown as up.
    const workloads = await call("GET", "workloads");
    const jobs = await call("GET", "jobs");
    const cluster = await call("GET", "hosts");
    state.events = [...state.events, ...state.newEvents.splice(0, eventCount)].slice(-MAX_EVENTS);
    const [before, after] = [state.workloads, workloads].map((all) => all.find((own) => own.name === state.selected));
    // A stream from a host that has lost power would stay open.
    if (before?.primary !== after?.primary || before?.restarts !== after?.restarts) streams.log.abort();
    if (state.fault) streams.events.abort();
    if (!after && workloads.length > 0) select(workloads[0].name);
    for (const job of jobs.filter((own) => own.state !== "running" && state.ownJobs.delete(own.id))) {
      state.error = job.error ?? state.error;
    }
    Object.assign(state, { cluster, workloads, jobs, fault: null, readAt: performance.now() - cluster.age_ms });
  } catch (error) {
    if (error.code === "unauthenticated") return signOut("The cluster does not know this token, or it has expired.");
    state.fault = error.message;
  }
}

async function sample(name) {
  const status = await call("GET", `${workloadPath(name)}/replicas/primary`, SAMPLE_TIMEOUT_MS);
  const samples = state.samples.get(name) ?? [];
  const totals = ({ outputs: { hold_histogram: own } }) => [own.sum_ns, own.counts.reduce((a, b) => a + b)];
  const last = samples.at(-1)?.status;
  const [[sum, count], [lastSum, lastCount]] = [totals(status), totals(last?.pid === status.pid ? last : status)];
  const isProtected = status.role === "primary";
  const delay = isProtected && count > lastCount ? (sum - lastSum) / (count - lastCount) : null;
  const elapsed = last?.pid === status.pid ? status.usage.at_ns - last.usage.at_ns : 0;
  const cpu = elapsed > 0 ? Math.max(0, (100 * (status.usage.cpu_ns - last.usage.cpu_ns)) / elapsed) : null;
  samples.push({ at: performance.now(), status, cpu, lag: isProtected ? status.log.lag_ns : null, delay });
  state.samples.set(name, samples.slice(-views.HISTORY_LENGTH));
}

async function sampleAll() {
  const running = state.workloads.filter((workload) => workload.primary).map((workload) => workload.name);
  const queue = running.sort((a, b) => (b === state.selected) - (a === state.selected)).slice(0, MAX_SAMPLED_WORKLOADS);
  const work = async () => {
    while (queue.length > 0) await sample(queue.shift()).catch(() => {});
  };
  await Promise.all(Array.from({ length: SAMPLERS }, work));
}

async function readVolumes() {
  const pause = sleep(VOLUME_INTERVAL_MS);
  state.volumes = await call("GET", "volumes").catch(() => state.volumes);
  await pause;
}

function readEvents() {
  streams.events = new AbortController();
  const newest = state.newEvents.at(-1) ?? state.events.at(-1);
  return followEvents(newest?.number ?? 0, streams.events.signal, (event) => {
    state.newEvents.push(event);
    refresh();
  });
}

async function readLog() {
  if (!state.workloads.some((workload) => workload.name === state.selected)) return;
  const { signal } = (streams.log = new AbortController());
  let text = "";
  await stream(`${workloadPath(state.selected)}/logs?follow=true`, signal, (part) => {
    // Control sequences of a terminal, such as colours (ECMA-48, 5.4).
    text = (text + part.replace(/\x1b\[[0-?]*[ -/]*[@-~]/g, "")).slice(-MAX_LOG_CHARS);
    if (!signal.aborted) state.log = text;
  });
  // The output of a workload that has stopped does not change until its primary does, which aborts the signal.
  const hasPrimary = state.workloads.find((workload) => workload.name === state.selected)?.primary;
  if (!hasPrimary && !signal.aborted) await new Promise((resolve) => signal.addEventListener("abort", resolve));
}

async function repeat(step) {
  for (;;) {
    const pause = sleep(INTERVAL_MS);
    // A failure shows as old data, and the next round tries again.
    if (token.get() && !document.hidden) await step().catch(() => {});
    await pause;
  }
}

// Asks for a confirmation, and then sends the request.
function ask(label, subject, text, method, path) {
  element("confirm-title").textContent = `${label} ${subject}?`;
  element("confirm-text").textContent = text;
  element("accept").textContent = label;
  confirmed = async () => {
    state.error = null;
    const job = await call(method, path).catch((error) => void (state.error = error));
    if (job) state.ownJobs.add(job.id);
    await refresh();
  };
  element("confirm").showModal();
}

const placement = (name) => state.workloads.find((workload) => workload.name === name);
const drainPath = (host) => `hosts/${encodeURIComponent(host)}/drain`;
const actions = {
  select,
  switchover: (name) => ask("Switch over", name,
    `The backup on ${placement(name).backups.join(" or ")} becomes the primary. Connections stay open. The workload is unprotected until it has a new backup.`,
    "POST", `${workloadPath(name)}/switchover`),
  "test-failover": (name) => ask("Test failover", `of ${name}`,
    `The process on ${placement(name).primary} is killed without warning, and the backup takes over. The workload is unprotected until it has a new backup.`,
    "POST", `${workloadPath(name)}/test-failover`),
  start: (name) => ask("Start", name, "The workload starts with the data in its volumes.", "POST", `${workloadPath(name)}/start`),
  stop: (name) => ask("Stop", name,
    "The workload shuts down. Its connections end and its memory is lost. Its volumes stay.",
    "POST", `${workloadPath(name)}/stop`),
  drain: (host) => ask("Drain", host, "All replicas move to other hosts while the workloads run.", "PUT", drainPath(host)),
  "undo-drain": (host) => ask("Undo drain", `of ${host}`, "The host accepts replicas again.", "DELETE", drainPath(host)),
  cancel: (id) => ask("Cancel job", id, "The cluster withdraws the job's request.", "POST", `jobs/${id}/cancel`),
  accept() {
    element("confirm").close();
    return confirmed();
  },
  dismiss: () => element("confirm").close(),
  "clear-error": () => (state.error = null),
  "sign-out": () => signOut(""),
  theme() {
    const root = document.documentElement.dataset;
    const isDark = root.theme ? root.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
    localStorage.setItem("pollux-theme", (root.theme = isDark ? "light" : "dark"));
  },
};

document.addEventListener("click", async ({ target }) => {
  const button = target.closest("[data-action]:not([aria-disabled])");
  await actions[button?.dataset.action]?.(button.dataset.subject);
  render();
});

element("login").addEventListener("submit", (event) => {
  event.preventDefault();
  token.set(element("token").value.trim());
  element("token").value = "";
  refresh();
});

// A token in the fragment reaches no server, and is removed from the history at once.
function signInFromLink() {
  const linkedToken = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!linkedToken) return;
  token.set(linkedToken);
  state.role = null;
  history.replaceState(null, "", location.pathname);
}

signInFromLink();
// A link that is pasted into an open page does not load it again.
addEventListener("hashchange", signInFromLink);
if (localStorage.getItem("pollux-theme")) document.documentElement.dataset.theme = localStorage.getItem("pollux-theme");
render();
[refresh, sampleAll, readVolumes, readEvents, readLog].forEach(repeat);
setInterval(render, INTERVAL_MS / 2);
