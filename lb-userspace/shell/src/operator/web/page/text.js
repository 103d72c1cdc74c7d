// Formats texts, numbers and times. Strings that come from servers are always inserted as text,
// never as HTML.

// Descriptions of a service's states.
export const SERVICE_STATES = {
  serving: "accepts connections",
  "no-target": "refuses connections",
  waiting: "connections wait",
  paused: "is paused",
  "writes-paused": "writes are paused",
  "no-writes": "has no server for writes",
  "no-reads": "has no server for reads",
  "table-full": "refuses connections, table full",
};

const ROUTES = {
  leader: "leader",
  replicas: "replicas",
  "leader-first": "leader, else replicas",
  "replicas-first": "replicas, else leader",
  any: "all servers",
};

// Invisible characters, which could hide or reorder other text.
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

// Sets the text of a node if it has changed. Returns true if it has.
export function write(node, text) {
  if (node.written === text) return false;
  node.written = text;
  node.textContent = text.replace(INVISIBLE, "?");
  return true;
}

// Like `write`, but shows text in backticks as code.
export function writeProse(node, text) {
  if (!write(node, text)) return;
  const parts = node.textContent.split("`").map((part, index) => {
    if (index % 2 === 0) return part;
    const code = document.createElement("code");
    code.textContent = part;
    return code;
  });
  node.replaceChildren(...parts);
}

// Returns a copy of a template's element, and its slots.
export function copy(template) {
  const element = document.getElementById(template).content.firstElementChild.cloneNode(true);
  return { element, slots: slots(element) };
}

// Returns the nodes with the attribute `data-slot`, by its value. Their text is set by scripts.
export function slots(element) {
  const nodes = [...element.querySelectorAll("[data-slot]")];
  return Object.fromEntries(nodes.map((node) => [node.dataset.slot, node]));
}

// Formats a number with three digits and a unit: 0.33, 7, 999, 1.24k, 18.3M.
export function quantity(number) {
  const units = ["", "k", "M", "G", "T", "P"];
  let unit = 0;
  while (number >= 999.5 && unit < units.length - 1) {
    number /= 1000;
    unit += 1;
  }
  if (unit) return number.toPrecision(3) + units[unit];
  return String(number < 10 ? Number(number.toPrecision(2)) : Math.round(number));
}

// Formats a number of bytes.
export function size(bytes) {
  const shown = quantity(bytes);
  const unit = shown.match(/[a-zA-Z]?$/)[0];
  return `${shown.slice(0, shown.length - unit.length)} ${unit}B`;
}

// Formats bytes per second.
export function throughput(bytes) {
  return `${size(bytes)}/s`;
}

// Formats connections or requests per second.
export function rate(number) {
  return `${quantity(number)}/s`;
}

// Formats the time of a request: 0.25 ms, 12 ms, 2.9 s.
export function latency(ms) {
  return ms < 999.5 ? `${quantity(Math.round(ms * 100) / 100)} ms` : `${quantity(ms / 1000)} s`;
}

// Returns "1 server" or "3 servers".
export function count(number, noun) {
  return `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
}

// Formats a duration with its two largest units.
export function duration(seconds) {
  const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const whole = Math.max(0, Math.floor(seconds));
  const first = units.findIndex(([size]) => whole >= size);
  if (first < 0) return "0 s";
  const parts = [];
  let left = whole;
  for (const [size, unit] of units.slice(first, first + 2)) {
    if (left >= size) parts.push(`${Math.floor(left / size)} ${unit}`);
    left %= size;
  }
  return parts.join(" ");
}

const CLOCK = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

// Describes the servers that a route may use.
export function describeRoute(route) {
  return ROUTES[route] ?? route;
}

// Describes the connections that wait for a server, or have waited.
export function describeQueue(queue) {
  if (!queue?.waiting_max) return "";
  const totals = [[queue.admitted, "admitted"], [queue.abandoned, "gave up"], [queue.rejected, "refused"]]
    .filter(([number]) => number > 0)
    .map(([number, word]) => `${quantity(number)} ${word}`);
  return [describeWaiting(queue), totals.length ? `queue so far: ${totals.join(", ")}` : ""].filter(Boolean).join("; ");
}

// Describes the connections or requests that wait now.
export function describeWaiting(queue) {
  if (!queue?.waiting) return "";
  return `${quantity(queue.waiting)} waiting, the first for ${(queue.longest_ms / 1000).toFixed(1)} s`;
}

// Formats a point in time. The date is only included if it is not today.
export function time(ms) {
  const day = DAY.format(ms);
  return day === DAY.format(Date.now()) ? CLOCK.format(ms) : `${day}, ${CLOCK.format(ms)}`;
}
