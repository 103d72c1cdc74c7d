// The page. It receives updates from the agent and shows them.
//
// An update is `{ now, facts }`: the agent's clock, and the facts that have changed, by name. A
// fact that no longer exists is null. The first update also has the rates of the last minutes:
// `past` in total, and `trends` per service.

import { Chart } from "./chart.js";
import "./clients.js";
import * as events from "./events.js";
import * as excerpt from "./excerpt.js";
import "./keys.js";
import { listen } from "./live.js";
import * as pools from "./pools.js";
import { copy, count, duration, time, write, writeProse } from "./text.js";

// Time span of `rates`. Longer charts also show the averages of each minute.
const RATES_S = 300;
// How long the last problem is shown.
const LAST_PROBLEM_S = 3600;

const node = (id) => document.getElementById(id);
const charts = [...document.querySelectorAll("figure")].map((figure) => new Chart(figure));
const spans = [...document.querySelectorAll(".span")];

// Names of all current facts.
const known = new Set();
let rates = [];
let minutes = [];
let minutesTimer;
let total = { open: 0, opened: 0, refused: 0, requests: 0, failed: 0, in: 0, out: 0 };
let agent = null;
let concerns = [];
let lastUpdate = null;

// Handlers for each kind of fact. They are called in this order, because a load can only be shown
// after the row of its server was added.
const handlers = {
  agent: (fact) => {
    // After an upgrade of the agent, load the page of the new version.
    if (agent && fact.version !== agent.version) location.reload();
    agent = fact;
    pools.allowChanges(fact.changes);
    write(node("host"), `on ${fact.host}`);
    write(node("agent"), `lb ${fact.version} on ${fact.place}, pid ${fact.pid}`);
  },
  concerns: (fact) => {
    concerns = fact;
  },
  peers: (fact) => {
    node("peers").hidden = !fact;
    write(node("peers"), fact ?? "");
  },
  event: (fact, name) => events.update(name, fact),
  pool: (fact, name) => pools.updatePool(name, fact),
  server: (fact, name) => pools.updateServer(...split(name), fact),
  service: (fact, name) => pools.updateService(name, fact),
  load: (fact, name) => pools.updateLoad(...split(name), fact),
  rates: (fact, name) => pools.updateRates(name, fact),
  requests: (fact, name) => pools.updateRequests(name, fact),
  total: (fact) => {
    total = fact;
  },
};
const kinds = Object.keys(handlers);

// Splits a text at its first slash.
function split(text) {
  const at = text.indexOf("/");
  return [text.slice(0, at), text.slice(at + 1)];
}

function update({ now, facts, past, trends }, isComplete) {
  if (isComplete) {
    for (const name of known) if (!(name in facts)) facts[name] = null;
    excerpt.load();
  }
  const changes = Object.entries(facts).map(([name, fact]) => {
    if (fact === null) known.delete(name);
    else known.add(name);
    const [kind, rest] = name.includes("/") ? split(name) : [name, ""];
    return [kinds.indexOf(kind), rest, fact];
  });
  changes.sort(([one], [other]) => one - other);
  for (const [kind, name, fact] of changes) handlers[kinds[kind]]?.(fact, name);
  lastUpdate = now;
  if (past?.length) rates = [...rates.filter(({ at }) => at < past[0].at), ...past];
  rates = [...rates, { at: now, ...total }].filter(({ at }) => now - at <= RATES_S * 1000);
  node("request-chart").hidden = !pools.hasHttpService();
  drawCharts();
  if (trends) pools.updateTrends(trends);
  pools.render(now);
  events.render();
  write(node("link"), "live");
  document.body.className = "live";
  showSummary();
}

function drawCharts() {
  const span = Number(spans[0].value);
  const isVisible = ({ at }) => at < rates[0].at && lastUpdate - at <= span * 1000;
  const points = [...minutes.filter(isVisible), ...rates];
  for (const chart of charts) chart.draw(points, events.leaderChanges(), lastUpdate, span);
}

// Requests the averages of each minute as long as the charts show them.
async function loadMinutes() {
  clearTimeout(minutesTimer);
  if (Number(spans[0].value) <= RATES_S) {
    minutes = [];
  } else {
    const answer = await fetch("history").catch(() => null);
    if (answer?.ok) minutes = await answer.json();
    minutesTimer = setTimeout(loadMinutes, 60000);
  }
  if (lastUpdate) drawCharts();
}

for (const select of spans) {
  select.addEventListener("change", () => {
    for (const other of spans) other.value = select.value;
    loadMinutes();
  });
}

// Shows the most urgent problem and how to fix it, and then all other concerns.
function showSummary() {
  const [first] = concerns.filter(({ urgency }) => urgency !== "note");
  const { services, servers, up } = agent;
  const state = up === servers ? `all ${count(servers, "server")} are UP` : `${up} of ${count(servers, "server")} are UP`;
  showHeadline(
    first?.urgency ?? "well",
    first?.what ?? "No problems.",
    first?.mend ?? `${count(services, "service")} ${services === 1 ? "accepts" : "accept"} connections, and ${state}.`,
    first?.manual,
  );
  // Not every problem has a message while it lasts, so the page does not call this one solved.
  const last = first ? null : events.lastProblem(lastUpdate - LAST_PROBLEM_S * 1000);
  node("over").hidden = !last;
  if (last) write(node("over"), `Last problem, reported ${age(last.at_ms)}: ${last.text}`);
  const others = concerns.filter((concern) => concern !== first);
  const list = node("concerns");
  others.forEach(({ urgency, what, mend, manual }, index) => {
    const entry = list.children[index] ?? list.appendChild(copy("concern").element);
    entry.dataset.urgency = urgency;
    const [problem, fix, link] = entry.children;
    write(problem, what);
    writeProse(fix, mend);
    linkToManual(link, manual);
  });
  while (list.children.length > others.length) list.lastElementChild.remove();
}

// Returns the age of an event in whole minutes.
function age(at) {
  const minutes = Math.floor((lastUpdate - at) / 60000);
  return minutes < 1 ? "just now" : `${duration(minutes * 60)} ago`;
}

// Lets a link lead to a section of the manual, or hides the link if there is no section.
function linkToManual(link, section) {
  link.hidden = !section;
  if (section) link.href = `manual/${section}`;
}

function showHeadline(urgency, what, advice, section) {
  node("summary").dataset.urgency = urgency;
  write(node("headline"), what);
  writeProse(node("advice"), advice);
  linkToManual(node("manual"), section);
  const place = agent ? `lb on ${agent.host}` : "lb";
  write(document.querySelector("title"), urgency === "well" ? place : `${what} ${place}`);
}

function showLostConnection() {
  const since = lastUpdate ? ` since ${time(lastUpdate)}` : "";
  write(node("link"), `no data${since}`);
  document.body.className = "lost";
  node("over").hidden = true;
  const effect = agent?.proxy_only
    ? "If it has stopped or hangs, clients are not served. "
    : "If it has died or hangs, the kernel still forwards packets with its last settings, also after a leader change, " +
      "but writes only for 60 s; clients of the proxy are not served. ";
  showHeadline(
    "lost",
    "The agent does not answer.",
    `It has stopped, hangs, or cannot be reached: \`lb status\`${agent ? ` on ${agent.host}` : ""} shows which, and the next step. ` +
      (agent ? effect : "") +
      `There is no new data${since}. This page reconnects by itself.`,
    excerpt.SECTION,
  );
}

listen(update, showLostConnection);
