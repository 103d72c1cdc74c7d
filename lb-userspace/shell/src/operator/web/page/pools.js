// Pools with their services and servers. Rows that the filter hides are removed from the page.

import { ask } from "./change.js";
import { HttpService } from "./requests.js";
import { Service, writeLoad } from "./services.js";
import { copy, count, duration, time, write } from "./text.js";

// Maximum number of servers that are shown for a large pool. The leader and servers with problems
// are selected first.
const SHOWN = 40;

// Descriptions of the roles that a server reports. The current leader is shown as "leader".
const ROLES = { leader: "claims to lead", unknown: "–" };

const root = document.getElementById("pools");
const search = document.getElementById("search");
const onlyWrong = document.getElementById("wrong");
const found = document.getElementById("found");
const collator = new Intl.Collator("en", { numeric: true });

const pools = new Map();
const services = new Map();
// Pools with changed rows.
const stale = new Set();
let mayChange = false;
// Time of the last update, by the agent's clock.
let latest = 0;

for (const tool of [search, onlyWrong]) {
  tool.addEventListener("input", () => {
    for (const pool of pools.values()) stale.add(pool);
    render();
  });
}

export function allowChanges(allowed) {
  mayChange = allowed;
}

export function updatePool(name, fact) {
  let pool = pools.get(name);
  if (!fact) {
    pool?.element.remove();
    pools.delete(name);
    return;
  }
  if (!pool) {
    pool = new Pool(name);
    pools.set(name, pool);
    insert(root, pool, [...pools.values()]);
  }
  pool.update(fact);
}

export function updateServer(pool, name, fact) {
  pools.get(pool)?.updateServer(name, fact);
}

export function updateLoad(pool, name, load) {
  pools.get(pool)?.servers.get(name)?.updateLoad(load);
}

export function updateService(name, fact) {
  const Row = fact?.writes ? HttpService : Service;
  const old = services.get(name);
  // A reload can change the mode of a service.
  if (fact && old && !(old instanceof Row)) updateService(name, null);
  const service = services.get(name) ?? new Row();
  if (old && old !== service) service.updateRates(old.rates);
  // The filter also depends on the services of a pool.
  for (const pool of [service.fact?.pool, fact?.pool]) {
    if (pools.has(pool)) stale.add(pools.get(pool));
  }
  pools.get(service.fact?.pool)?.services.delete(service);
  pools.get(fact?.pool)?.services.add(service);
  if (!fact) {
    service.element.remove();
    services.delete(name);
    return;
  }
  const previousPool = service.fact?.pool;
  service.update(fact);
  services.set(name, service);
  if (previousPool === fact.pool) return;
  const rows = [...services.values()].filter((other) => other.fact.pool === fact.pool && other instanceof Row);
  const table = Row === HttpService ? ".requests" : ".services tbody";
  insert(pools.get(fact.pool).element.querySelector(table), service, rows);
}

// Sets the requests of a service's last minute; null if it had none.
export function updateRequests(name, requests) {
  const service = services.get(name);
  if (!(service instanceof HttpService)) return;
  service.updateRequests(requests);
  // The filter for problems depends on them.
  if (onlyWrong.checked) stale.add(pools.get(service.fact.pool));
}

export function hasHttpService() {
  return [...services.values()].some((service) => service instanceof HttpService);
}

export function updateRates(name, rates) {
  services.get(name)?.updateRates(rates);
}

// Sets the new connections per second of each service from before the page was opened. `at` has the
// time of each value.
export function updateTrends({ at, opened }) {
  const known = new Map(Object.entries(opened));
  for (const [name, service] of services) service.setTrend?.(at, known.get(name) ?? []);
}

// Called after each update of the page, and when the filter changes. Updates the rows and
// durations.
export function render(now = latest) {
  latest = now;
  for (const pool of pools.values()) pool.tick(now);
  for (const service of services.values()) service.tick?.(now);
  if (stale.size === 0) return;
  for (const pool of stale) pool.showRows();
  stale.clear();
  const all = [...pools.values()];
  const sum = (of) => all.reduce((total, pool) => total + of(pool), 0);
  const [matching, servers] = [sum((pool) => pool.matching), sum((pool) => pool.servers.size)];
  const filtered = search.value.trim() !== "" || onlyWrong.checked;
  write(found, filtered ? `${matching.toLocaleString("en")} of ${count(servers, "server")}` : count(servers, "server"));
}

// Inserts the element of `added` into `parent`, so that the items in `all` stay sorted by name.
function insert(parent, added, all) {
  const name = (item) => item.fact?.name ?? item.name;
  const after = all
    .filter((other) => other !== added && collator.compare(name(other), name(added)) > 0)
    .sort((a, b) => collator.compare(name(a), name(b)));
  parent.insertBefore(added.element, after[0]?.element ?? null);
}

class Pool {
  constructor(name) {
    Object.assign(this, copy("pool"), { name, servers: new Map(), services: new Set(), matching: 0, all: false });
    this.table = this.element.querySelector(".servers");
    this.rest = this.element.querySelector(".rest");
    this.element.setAttribute("aria-label", `Pool ${name}`);
    write(this.slots.name, name);
    this.rest.querySelector("button").addEventListener("click", () => {
      this.all = true;
      this.showRows();
    });
  }

  update(fact) {
    this.fact = fact;
    const { slots } = this;
    write(slots.leader, fact.leader ? `${fact.leader} leads` : fact.problem ? "no leader" : "");
    write(slots.problem, fact.problem ?? "");
    write(slots.members, fact.members ? `Members ${fact.members}` : "");
    this.element.classList.toggle("leaderless", !fact.leader);
    stale.add(this);
  }

  tick(now) {
    const { leader, problem, term, since } = this.fact;
    // There is nothing to show for a pool without roles, because it never has a leader.
    if (!leader && !problem) return;
    const details = [
      term != null ? `in term ${term}` : "",
      since != null ? `for ${duration(now / 1000 - since)}` : "",
    ];
    write(this.slots.details, details.filter(Boolean).join(", "));
  }

  updateServer(name, fact) {
    if (!fact) {
      this.servers.get(name)?.element.remove();
      this.servers.delete(name);
    } else if (this.servers.has(name)) {
      this.servers.get(name).update(fact);
    } else {
      this.servers.set(name, new Server(fact));
      this.order = null;
    }
    if (!fact) this.order = null;
    stale.add(this);
  }

  // Adds and removes rows, so that the table has the servers that match the filter, sorted by name.
  showRows() {
    this.order ??= [...this.servers.values()].sort((a, b) => collator.compare(a.fact.name, b.fact.name));
    const words = search.value.toLowerCase().split(/\s+/).filter(Boolean);
    const isFound = (text) => words.every((word) => `${this.name} ${text}`.toLowerCase().includes(word));
    const all = [...this.services];
    const texts = new Map(all.map(({ fact }) => [fact.name, `${fact.name} ${fact.listen}`]));
    const failing = new Set(all.flatMap((service) => service.failingServers ?? []));
    const hasProblem = ({ fact }) => fact.wrong || failing.has(fact.name);
    const matches = ({ text, fact }) => isFound(`${text} ${fact.serves.map((name) => texts.get(name)).join(" ")}`);
    let rows = this.order.filter((server) => (!onlyWrong.checked || hasProblem(server)) && (!words.length || matches(server)));
    this.matching = rows.length;
    const isLimited = !this.all && rows.length > SHOWN;
    if (isLimited) {
      const important = rows.filter((server) => server.fact.leads || hasProblem(server));
      const others = rows.filter((server) => !important.includes(server));
      const chosen = new Set([...important, ...others].slice(0, SHOWN));
      rows = rows.filter((server) => chosen.has(server));
      write(this.slots.rest, `${SHOWN} of ${count(this.matching, "server")} are shown.`);
    }
    this.rest.hidden = !isLimited;
    const candidates = all.filter((service) => !onlyWrong.checked || service.hasProblem);
    const named = candidates.filter((service) => isFound(texts.get(service.fact.name)));
    // If the search only finds servers, they are shown with all services.
    this.showServices(new Set(named.length ? named : candidates));
    const hasOtherMatch = named.length > 0 || (this.fact.problem && isFound(""));
    this.table.hidden = rows.length === 0 && (words.length > 0 || onlyWrong.checked);
    this.element.hidden = this.table.hidden && !hasOtherMatch;
    let current = this.table.tHead.nextElementSibling;
    for (const { element } of rows) {
      if (element === current) {
        current = current.nextElementSibling;
      } else {
        this.table.insertBefore(element, current);
      }
    }
    while (current) {
      const next = current.nextElementSibling;
      current.remove();
      current = next;
    }
  }

  // Hides all other services, and the tables and columns that are then empty.
  showServices(shown) {
    for (const service of this.services) service.element.hidden = !shown.has(service);
    const has = (services, Row) => [...services].some((service) => service instanceof Row);
    this.element.querySelector(".requests").hidden = !has(shown, HttpService);
    this.element.querySelector(".services").hidden = !has(shown, Service);
    this.table.classList.toggle("without-connections", !has(this.services, Service));
  }
}

class Server {
  constructor(fact) {
    Object.assign(this, copy("server"));
    this.slots.name.addEventListener("click", () => this.toggleDetails());
    this.update(fact);
    this.updateLoad(null);
  }

  update(fact) {
    const { slots, fact: before } = this;
    this.fact = fact;
    write(slots.name, fact.name);
    write(slots.address, fact.address);
    write(slots.state, fact.state);
    // A follower that gets no clients is DOWN, but that is no reason for alarm.
    slots.state.dataset.state = fact.follows ? "unused" : fact.state;
    const role = fact.follows ? "follower" : fact.role;
    write(slots.since, `since ${time(fact.since * 1000)}`);
    write(slots.role, fact.leads ? "leader" : (ROLES[role] ?? role));
    this.element.classList.toggle("leads", fact.leads);
    const check = describeCheck(fact);
    write(slots.check, fact.unreachable ? `unreachable: ${fact.unreachable}` : check);
    this.text = [fact.name, fact.address, fact.state, role, check].join(" ");
    if (this.details) this.updateDetails();
    if (before && (before.state !== fact.state || before.leads !== fact.leads)) this.highlight();
  }

  updateLoad(load) {
    writeLoad(this.slots, load);
  }

  // Starts an animation that highlights a change.
  highlight() {
    this.element.classList.remove("changed");
    // Reading the size makes the browser apply the removed class, so that the animation restarts.
    void this.element.offsetWidth;
    this.element.classList.add("changed");
  }

  toggleDetails() {
    if (this.details) {
      this.details.remove();
      this.details = null;
    } else {
      this.details = copy("why").element;
      for (const button of this.details.querySelectorAll("[data-change]")) {
        button.addEventListener("click", () => ask(this.fact, button.dataset.change));
      }
      this.details.querySelector(".buttons").hidden = !mayChange;
      this.updateDetails();
      this.element.append(this.details);
    }
    this.slots.name.setAttribute("aria-expanded", String(this.details !== null));
  }

  updateDetails() {
    const list = this.details.querySelector("ul");
    this.fact.why.forEach((sentence, index) => {
      write(list.children[index] ?? list.appendChild(document.createElement("li")), sentence);
    });
    while (list.children.length > this.fact.why.length) list.lastElementChild.remove();
  }
}

// Returns the last check, and the first failed one if it had another result.
function describeCheck({ check, first }) {
  if (!first) return check ?? "none yet";
  return `${check}; first failure: ${first.found} at ${time(first.at * 1000)}`;
}
