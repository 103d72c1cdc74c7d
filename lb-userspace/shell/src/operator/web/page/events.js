// The list of events, the latest first.

import { SERVICE_STATES, time, write } from "./text.js";

// An event does not say whether its service has a queue, so connections may wait or be refused.
// Only events that an older release has saved contain "is no-target".
const EVENT_STATES = { ...SERVICE_STATES, "no-target": "has no server" };

const list = document.getElementById("events");
const nothing = document.getElementById("nothing");
const entries = new Map();
// Events that report a problem, or the end of a period without a leader. The latest event is last.
const problems = new Map();
// Events about the leader of a pool.
const leaders = new Map();

// Adds an event, or removes it if `event` is null. Events are added in their order.
export function update(name, event) {
  entries.get(name)?.remove();
  entries.delete(name);
  problems.delete(name);
  if (event?.kind === "leader") leaders.set(name, event);
  else leaders.delete(name);
  if (!event) return;
  const text = event.kind === "service" ? describeState(event.text) : event.text;
  if (event.bad || event.without_leader_ms) problems.set(name, { at_ms: event.at_ms, text });
  const entry = document.createElement("li");
  const date = entry.appendChild(document.createElement("time"));
  date.dateTime = new Date(event.at_ms).toISOString();
  write(date, time(event.at_ms));
  entry.dataset.kind = event.kind;
  entry.classList.toggle("bad", event.bad);
  write(entry.appendChild(document.createElement("p")), text);
  entries.set(name, entry);
  list.prepend(entry);
}

// Returns the latest problem, unless it is older than `since`.
export function lastProblem(since) {
  const latest = [...problems.values()].pop();
  return latest?.at_ms >= since ? latest : null;
}

// Returns the times at which another server became the leader of its pool.
export function leaderChanges() {
  const last = new Map();
  const changes = [];
  for (const { pool, server, bad, at_ms } of leaders.values()) {
    // Skip `bad` events: they report the loss of a leader, and `server` is the old leader.
    if (!bad && last.has(pool) && last.get(pool) !== server) changes.push(at_ms);
    last.set(pool, server);
  }
  return changes;
}

// Replaces the state in "service web is serving" with a description.
function describeState(text) {
  return text.replace(/ is ([\w-]+)( after its pause)?$/, (whole, state, after) =>
    state in EVENT_STATES ? ` ${EVENT_STATES[state]}${after ?? ""}` : whole,
  );
}

// Called after each update of the page.
export function render() {
  nothing.hidden = entries.size > 0;
  // With this role, screen readers announce new events. It is set after the first events were
  // added, so that the initial events are not announced.
  list.setAttribute("role", "log");
}
