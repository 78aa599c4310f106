// Turns the state into elements. Text from the API only ever becomes text nodes and attribute values, never markup.

const SVG_TAGS = new Set(["svg", "rect", "polygon", "polyline"]);
const TONES = {
  protected: "good", up: "good", protecting: "busy", starting: "busy", stopping: "busy", draining: "warn",
  degraded: "warn", unprotected: "warn", restarting: "warn", blocked: "bad", down: "bad", stopped: "muted",
  "crash-loop": "bad", faulty: "bad", suspect: "bad",
};
const EVENT_TONES = {
  "host-down": "bad", "start-failed": "bad", "task-failed": "bad", "change-failed": "bad", finding: "bad",
  "action-failed": "bad", restarted: "warn", "failed-over": "warn",
};
const PHASES = ["detect", "claim", "replay", "resume"];
// What is wrong with a host in each state.
const HOST_TROUBLE = { down: "is down", suspect: "does not respond", faulty: "is faulty" };
// The banner names this many workloads, so that the summary stays on the first screen.
const MAX_BANNER_WORKLOADS = 3;
// As in the alert PolluxHostSpaceLow.
const LOW_SPACE_BYTES = 2 ** 30;
// Older data is marked as such.
export const FRESH_MS = 3000;
export const HISTORY_LENGTH = 60;

function h(tag, attributes, ...children) {
  const element = document.createElementNS(`http://www.w3.org/${SVG_TAGS.has(tag) ? "2000/svg" : "1999/xhtml"}`, tag);
  Object.entries(attributes).filter(([, value]) => value != null).forEach(([name, value]) => element.setAttribute(name, value));
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return element;
}

// Makes the children of `parent` equal `wanted`. Elements are kept, and with them the focus and the scroll position.
export function patch(parent, wanted) {
  const children = wanted.flat().filter(Boolean);
  for (const old of [...parent.children].filter((own) => own.id && !children.some((child) => child.id === own.id))) {
    old.remove();
  }
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old || (child.id && child.id !== old.id)) {
      parent.insertBefore(child, old ?? null);
    } else if (old.nodeName !== child.nodeName) {
      old.replaceWith(child);
    } else if (child.nodeType === Node.TEXT_NODE) {
      if (old.data !== child.data) old.data = child.data;
    } else if (!old.isEqualNode(child)) {
      old.getAttributeNames().filter((name) => !child.hasAttribute(name)).forEach((name) => old.removeAttribute(name));
      child.getAttributeNames().forEach((name) => old.setAttribute(name, child.getAttribute(name)));
      patch(old, [...child.childNodes]);
    }
  });
  [...parent.childNodes].slice(children.length).forEach((child) => child.remove());
}

function duration(ns) {
  if (ns == null) return "–";
  const ms = ns / 1e6;
  return ms >= 1000 ? `${(ms / 1000).toFixed(1)} s` : `${ms.toFixed(ms >= 100 ? 0 : ms >= 1 ? 1 : 2)} ms`;
}

function size(bytes) {
  if (bytes == null) return "–";
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), 4);
  const value = bytes / 1024 ** power;
  return `${value.toFixed(value < 10 && power > 0 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

const percentage = (value) => (value == null ? "–" : `${value.toFixed(value < 10 ? 1 : 0)} %`);

function age(ms) {
  const seconds = Math.floor(ms / 1000);
  return seconds < 120 ? `${seconds} s` : seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

const badge = (state) => h("span", { class: `badge ${TONES[state]}` }, state);
const list = (names) => names.join(", ");
// Hints quote commands in backticks.
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));
const section = (id, title, ...children) =>
  h("section", { id, "aria-labelledby": `${id}-title` }, h("h2", { id: `${id}-title` }, title), children);
const dataAge = (state) => performance.now() - state.readAt;

// A button that cannot be used stays focusable, so that its reason can be read.
function button(state, label, action, subject, reason) {
  const refusal = state.role !== "admin" ? "This needs a token with the role admin." : reason;
  const attributes = { "data-action": action, "data-subject": subject, "aria-label": `${label}: ${subject}` };
  return h("button", { type: "button", ...attributes, "aria-disabled": refusal ? true : null, title: refusal || null }, label);
}

export function session(state) {
  const isOld = dataAge(state) > FRESH_MS;
  return [
    state.cluster && h("span", { id: "age", class: `badge ${isOld ? "bad" : "good"}` }, isOld ? `data is ${age(dataAge(state))} old` : "live"),
    state.cluster && h("span", { id: "origin", class: "muted" }, `from ${state.cluster.local}, role ${state.role}`),
    h("button", { id: "sign-out", type: "button", "data-action": "sign-out" }, "Sign out"),
  ];
}

const isLost = (host) => ["down", "suspect"].includes(host.state);

// Whether a workload is in another state than an operator has asked for, and not just on its way there.
function isInTrouble(workload) {
  if (workload.state === "unprotected") return workload.spec.protection.enabled === true;
  return ["degraded", "blocked", "restarting", "crash-loop", "down"].includes(workload.state);
}

function banner(state) {
  const hosts = state.cluster?.hosts.filter((own) => own.state in HOST_TROUBLE) ?? [];
  const troubled = state.workloads.filter(isInTrouble);
  if (hosts.length === 0 && troubled.length === 0) return null;
  const unnamed = troubled.length - MAX_BANNER_WORKLOADS;
  const isBad = hosts.length > 0 || troubled.some((workload) => TONES[workload.state] === "bad");
  return h("div", { id: "trouble", class: `notice ${isBad ? "bad" : "warn"}` },
    hosts.length > 0 && h("p", {}, h("strong", {}, hosts.map((own) => `${own.name} ${HOST_TROUBLE[own.state]}. `))),
    troubled.slice(0, MAX_BANNER_WORKLOADS).map((workload) => h("p", { class: "one-line" }, h("strong", {}, workload.name), ` · ${workload.state}: ${workload.cause}`)),
    unnamed > 0 && h("p", {}, `And ${unnamed} more; see below.`));
}

function summary(state) {
  const tile = (name, label, tone, value, note) =>
    h("div", { class: "card", "data-summary": name }, h("p", { class: "muted" }, label), h("strong", { class: tone }, value), note && h("small", { class: "muted" }, note));
  const hosts = state.cluster.hosts;
  const up = hosts.filter((own) => !(own.state in HOST_TROUBLE)).length;
  const wanted = state.workloads.filter((workload) => workload.desired === "running");
  const running = wanted.filter((workload) => workload.primary).length;
  const safe = wanted.filter((workload) => workload.state === "protected").length;
  const stopped = state.workloads.length - wanted.length;
  const tone = (count, otherwise) => (wanted.length === 0 ? "muted" : count === wanted.length ? "good" : otherwise);
  const failover = state.events.findLast((own) => own.kind === "failed-over");
  return h("section", { id: "summary", "aria-label": "Summary" },
    tile("hosts", "Hosts up", up === hosts.length ? "good" : "bad", `${up} of ${hosts.length}`),
    tile("running", "Running", tone(running, "bad"), `${running} of ${wanted.length}`, stopped > 0 && `${stopped} stopped`),
    tile("protected", "Protected", tone(safe, "warn"), `${safe} of ${wanted.length}`),
    h("div", { class: "card", "data-summary": "failover" },
      h("p", { class: "muted" }, "Latest failover", failover && `, ${age(Math.max(0, Date.now() - failover.at_ms))} ago`),
      failover ? [h("p", {}, failover.text), failover.takeover && phases(failover.takeover)] : h("p", {}, "None in the recent events.")));
}

function notices(state) {
  const notice = (tone, ...children) => h("p", { class: `notice ${tone}` }, children);
  const others = state.cluster?.hosts.filter((host) => host.name !== state.cluster.local && host.api_url?.startsWith("https://")) ?? [];
  const links = others.map((host, index) => [index > 0 && ", ", h("a", { href: host.api_url }, host.name)]);
  const job = ({ id, action, subject, progress, is_cancellable }) =>
    h("div", { class: "notice busy row" }, h("strong", {}, `${action} ${subject}`), progress,
      is_cancellable && h("span", { class: "end" }, button(state, "Cancel job", "cancel", id)));
  return h("div", { id: "notices", role: "status" },
    state.fault && notice("bad", `${state.cluster?.local ?? "This host"}: ${state.fault}. This page shows the last known state.`,
      links.length > 0 && [" Other hosts have the dashboard too: ", links, "."]),
    !state.fault && state.cluster?.stale && notice("bad", `The store does not work, so no failover can be decided: ${state.cluster.stale}`),
    banner(state),
    state.error && h("div", { class: "notice bad row" },
      h("p", {}, state.error.message, state.error.hint && [". Hint: ", withCode(state.error.hint)]),
      h("button", { type: "button", class: "end", "data-action": "clear-error" }, "Close")),
    state.jobs.filter((own) => own.state === "running").map(job));
}

function ifLost({ if_lost: loss }) {
  const effects = [
    loss.stops_store && h("span", { class: "bad" }, "The store stops. "),
    loss.stops.length > 0 && h("span", { class: "bad" }, `Stops: ${list(loss.stops)}. `),
    loss.fails_over.length > 0 && `Fails over: ${list(loss.fails_over)}. `,
    loss.loses_backup.length > 0 && `Needs a new backup: ${list(loss.loses_backup)}. `,
    loss.loses_clients.length > 0 && `Clients that dial this host get no reply: ${list(loss.loses_clients)}. `,
  ].filter(Boolean);
  return [h("span", { class: "muted" }, "If it failed now"), h("br", {}), effects.length > 0 ? effects : "No workload is affected."];
}

function space({ unpromised_bytes: bytes }) {
  if (bytes == null) return null;
  const tone = bytes < LOW_SPACE_BYTES ? "warn" : "muted";
  return h("small", { class: `space ${tone}` }, `${size(bytes)} free for new or growing volumes`);
}

// Returns nothing for a replica that has been replaced, and that its host still reports.
function replicaRole(own, workload) {
  if (workload.primary === own.name) return "primary";
  if (workload.backups.includes(own.name)) return "backup";
  if (own.joining.includes(workload.name) && !isLost(own)) return "joining";
}

function outlook(own) {
  if (own.state === "down") return h("span", { class: "bad" }, "Its daemon sends no heartbeats.");
  if (own.state === "suspect") return h("span", { class: "bad" }, "A workload has failed over from it, and it has not reported since.");
  return ifLost(own);
}

function host(state, own) {
  const role = (workload) => replicaRole(own, workload);
  const replicas = state.workloads.filter(role);
  const action = own.state === "draining" ? ["Undo drain", "undo-drain"] : ["Drain", "drain"];
  return h("li", { class: `card host ${own.state}`, "data-host": own.name },
    h("div", { class: "row" }, h("h3", {}, own.name), badge(own.state),
      h("span", { class: "end" }, button(state, ...action, own.name, isLost(own) && `The host ${HOST_TROUBLE[own.state]}.`))),
    h("small", { class: "muted" }, [own.address, own.rack && `rack ${own.rack}`, !own.compatible && "incompatible version"].filter(Boolean).join(" · ")),
    ...(own.fault ? [h("p", { class: "bad" }, `It is faulty: ${own.fault}.`)] : []),
    !isLost(own) && space(own),
    h("ul", { class: "row" }, replicas.map((workload) => h("li", { class: `replica ${role(workload)}` }, `${workload.name} · ${role(workload)}`))),
    h("p", { class: "if-lost" }, outlook(own)));
}

// The newest sample of a workload's primary, unless it is old.
function newest(state, name) {
  const sample = state.samples.get(name)?.at(-1);
  return sample && performance.now() - sample.at < FRESH_MS ? sample : undefined;
}

const diagnosis = (workload) => [
  h("p", {}, workload.cause),
  workload.hint && h("p", { class: "muted" }, "Hint: ", withCode(workload.hint)),
];

// The age of the newest scheduled snapshot on the primary's host.
function restorePoint(workload, sample) {
  if (!workload.spec.history?.["snapshot-interval"] || !sample) return "–";
  const takenAt = sample.status.history.restore_point_ms;
  if (takenAt == null) return h("span", { class: "warn" }, "none");
  return `${age(Math.max(0, Date.now() - takenAt))} ago`;
}

// Returns where clients connect: a `label` for the table, and a `detail` with the addresses.
function endpoints(state, workload) {
  const hosts = state.cluster.hosts.filter((own) => !isLost(own) && own.state !== "draining");
  const ipOf = ({ publish_address: ip, address }) => (ip ? (ip.includes(":") ? `[${ip}]` : ip) : address.replace(/:\d+$/, ""));
  const published = (workload.spec.ports ?? []).map((text) => {
    const [, ip, port, guestPort, protocol] = text.match(/^(.*):(\d+):(\d+)(\/udp)?/);
    const isOnAll = ["0.0.0.0", "[::]"].includes(ip);
    const addresses = (isOnAll ? hosts.map(ipOf) : [ip]).map((own) => `${own}:${port}`);
    return {
      label: `${isOnAll ? "any host" : ip}:${port}${protocol ?? ""}`,
      detail: `Port ${guestPort}${protocol ?? ""} at ${list(addresses) || "no host"}`,
    };
  });
  const floating = (workload.spec.net ?? []).filter((net) => net.ip && !net.cluster).map((net) => net.ip.split("/")[0]);
  return [...floating.map((ip) => ({ label: ip, detail: `All ports at the floating address ${ip}` })), ...published];
}

// A range of ports is one entry for each port, so long lists are cut.
function firstOf(items, count, view) {
  return [items.slice(0, count).map(view), items.length > count && h("div", { class: "muted" }, `and ${items.length - count} more`)];
}

function workloadRow(state, workload) {
  const [sample, isSelected] = [newest(state, workload.name), workload.name === state.selected];
  const select = { type: "button", class: "link", "data-action": "select", "data-subject": workload.name, "aria-current": isSelected };
  const addresses = endpoints(state, workload);
  const cells = {
    "Clients connect to": addresses.length > 0 ? firstOf(addresses, 2, (own) => h("div", {}, own.label)) : "–",
    Primary: workload.primary ?? "–", Backup: list(workload.backups) || "–", Failovers: workload.failovers,
    CPU: percentage(sample?.cpu), Memory: size(sample?.status.usage.memory_bytes),
    Lag: duration(sample?.lag), "Output delay": duration(sample?.delay),
    "Restore point": restorePoint(workload, sample),
  };
  return h("tr", { class: isSelected ? "selected" : null, "data-workload": workload.name },
    h("th", { scope: "row" }, h("button", select, workload.name)),
    h("td", {}, badge(workload.state), !["protected", "stopped"].includes(workload.state) && diagnosis(workload)),
    Object.entries(cells).map(([label, value]) => h("td", { "data-label": label }, value)));
}

const table = (columns, rows) => h("div", { class: "card table" }, h("table", {},
  h("thead", {}, h("tr", {}, columns.map((name) => h("th", { scope: "col" }, name)))),
  h("tbody", {}, rows)));

function workloads(state) {
  if (state.workloads.length === 0) {
    return h("p", { class: "card muted" }, withCode("The cluster has no workloads. Start one with `pollux run -d IMAGE`."));
  }
  const columns = ["Name", "State", "Clients connect to", "Primary", "Backup", "Failovers", "CPU", "Memory", "Lag", "Output delay", "Restore point"];
  return table(columns, state.workloads.map((workload) => workloadRow(state, workload)));
}

function volumeRow({ name, workload, targets, hosts, usage, size: limit, missing_copies: missing }) {
  const warning = missing > 0 && h("p", { class: "warn" }, `${missing} ${missing === 1 ? "copy" : "copies"} missing`);
  // The capacity of a volume without a limit is only what it has grown to.
  const meter = limit != null && usage && h("meter", { value: usage.used, max: usage.capacity, high: 0.9 * usage.capacity, "aria-label": `Use of ${name}` });
  const cells = { Workload: workload ?? "–", Hosts: [list(hosts) || "–", warning], Used: [size(usage?.used), meter], Size: limit == null ? "grows" : size(usage?.capacity), "On disk": size(usage?.on_disk) };
  return h("tr", { "data-volume": name },
    h("th", { scope: "row" }, name),
    h("td", {}, list(targets) || h("span", { class: "muted" }, "not mounted")),
    Object.entries(cells).map(([label, value]) => h("td", { "data-label": label }, value)));
}

const volumes = (state) => table(["Name", "Mounted at", "Workload", "Hosts", "Used", "Size", "On disk"], state.volumes.map(volumeRow));

// Returns the points of each unbroken series of samples, so that no line crosses a time without any.
function chartSegments(values, highest) {
  const segments = [];
  for (const [index, value] of values.entries()) {
    if (value == null) continue;
    if (values[index - 1] == null) segments.push([]);
    segments.at(-1).push([HISTORY_LENGTH - values.length + index, 43 - (40 * value) / highest]);
  }
  return segments;
}

function chart(title, values, current, caption, format = duration) {
  const highest = Math.max(Number.MIN_VALUE, ...values.map((value) => value ?? 0));
  const segments = chartSegments(values, highest);
  const area = (points) => h("polygon", { points: [[points[0][0], 44], ...points, [points.at(-1)[0], 44]].join(" ") });
  const line = (points) => h("polyline", { points: points.join(" ") });
  return h("div", { class: "chart" },
    h("div", { class: "row" }, h("span", { class: "muted" }, title), h("strong", { class: "end" }, format(current))),
    h("svg", { viewBox: `0 0 ${HISTORY_LENGTH - 1} 44`, preserveAspectRatio: "none", "aria-hidden": true },
      segments.map(area), segments.map(line)),
    h("small", { class: "muted" }, segments.length > 0 ? `${caption}; highest ${format(highest)}` : "No samples yet"));
}

function joinProgress(join) {
  const [sent, total] = [join.sent_bytes + join.disk_sent_bytes, join.total_bytes + join.disk_sent_bytes + join.disk_left_bytes];
  const left = join.left_s == null ? "" : `, about ${join.left_s} s left`;
  return h("label", { class: "row" }, `${join.for_snapshot ? "Snapshot" : "Join"}: ${join.stage}, ${Math.round(sent / 2 ** 20)} MiB sent${left}`,
    h("progress", { value: sent, max: Math.max(total, 1) }));
}

function detail(state, workload) {
  const [samples, sample] = [state.samples.get(workload.name) ?? [], newest(state, workload.name)];
  const reason = workload.backups.length === 0 ? "It has no backup." : workload.task != null && "Another task is in progress.";
  const observer = workload.observer;
  const findings = (observer?.findings ?? []).map((own) => `Finding (${own.kind}): ${own.message}`);
  const faults = [...findings, ...(observer?.warnings ?? []), ...(sample?.status.devices.net_faults ?? [])];
  const health = typeof workload.health === "string" ? workload.health : Object.keys(workload.health ?? {})[0];
  const facts = [workload.kind, workload.spec.machine.native?.image?.split("@")[0], workload.spec.protection.strategy, health, `${workload.restarts} restarts`,
    observer && (observer.host ? `observed on ${observer.host}` : "not being observed")];
  const power = workload.desired === "running" ? ["Stop", "stop"] : ["Start", "start"];
  return section("detail", `Workload ${workload.name}`, h("div", { class: "card stack" },
    h("div", { class: "row" }, badge(workload.state), h("small", { class: "muted" }, facts.filter(Boolean).join(" · ")),
      h("span", { class: "actions end" },
        button(state, "Switch over", "switchover", workload.name, reason),
        button(state, "Test failover", "test-failover", workload.name, reason),
        button(state, ...power, workload.name, workload.desired === "deleted" && "It is being removed."))),
    h("div", {}, diagnosis(workload), faults.map((text) => h("p", { class: "bad" }, text)), sample?.status.join && joinProgress(sample.status.join)),
    h("div", { class: "endpoints" },
      firstOf(endpoints(state, workload), 6, (own) => h("div", {}, own.detail)),
      workload.spec.net?.some((net) => net.cluster) && h("div", { class: "muted" }, `Other workloads reach it as ${workload.name} (${workload.address}).`)),
    h("div", { class: "charts" },
      chart("CPU", samples.map((own) => own.cpu), sample?.cpu, "Of one core", percentage),
      chart("Memory", samples.map((own) => own.status.usage.memory_bytes), sample?.status.usage.memory_bytes, "Last minute", size),
      chart("Backup lag", samples.map((own) => own.lag), sample?.lag, "Last minute"),
      chart("Output delay", samples.map((own) => own.delay), sample?.delay, "Mean of each second")),
    h("pre", { id: "log", tabindex: 0, role: "region", "aria-label": `Output of ${workload.name}` }, state.log || "No output yet.")));
}

function phases(takeover) {
  const lengths = PHASES.map((key) => takeover[`${key}_ns`]);
  const sum = (values) => values.reduce((total, value) => total + value, 0);
  const percent = (ns) => (100 * ns) / Math.max(sum(lengths), 1);
  const bar = (key, index) => h("rect", { class: key, x: percent(sum(lengths.slice(0, index))), width: percent(lengths[index]), height: 1 });
  return [
    h("p", {}, h("strong", {}, `${takeover.is_requested ? "Switchover" : "Failover"} in ${duration(sum(lengths))}`)),
    h("svg", { class: "phases", viewBox: "0 0 100 1", preserveAspectRatio: "none", "aria-hidden": true }, PHASES.map(bar)),
    h("ul", { class: "row legend" }, PHASES.map((key, index) => h("li", { class: key }, `${key} ${duration(lengths[index])}`))),
  ];
}

function event(own) {
  const at = new Date(own.at_ms);
  return h("li", { "data-kind": own.kind },
    h("time", { title: at.toLocaleString() }, at.toLocaleTimeString([], { hourCycle: "h23" })),
    h("div", {}, h("p", { class: EVENT_TONES[own.kind] }, own.text), own.takeover && phases(own.takeover)));
}

export function main(state) {
  if (!state.cluster) return [notices(state), !state.fault && h("p", { class: "muted" }, "Loading…")];
  const selected = state.workloads.find((workload) => workload.name === state.selected);
  // The steps towards a new backup would crowd out the takeovers.
  const events = state.events.filter((own) => !["backup-requested", "task-done"].includes(own.kind)).toReversed();
  return [
    notices(state),
    summary(state),
    section("hosts", "Hosts", h("ul", { class: "hosts" }, state.cluster.hosts.map((own) => host(state, own)))),
    section("workloads", "Workloads", workloads(state)),
    state.volumes.length > 0 && section("volumes", "Volumes", volumes(state)),
    selected && detail(state, selected),
    section("timeline", "Timeline", h("ol", { class: "card events", tabindex: 0, "aria-label": "Events, newest first" }, events.map(event))),
  ];
}
