// The rows of a service in the mode `http`: the service, each server that has got its requests, and
// the time that they have waited in lb.

import { copy, count, describeRoute, describeWaiting, latency, quantity, rate, SERVICE_STATES, write } from "./text.js";

// Maximum number of servers below a service. Failing and slow servers are selected first.
const SHOWN = 8;
// Longer times are emphasized. They are no problem, because long polls are slow by design.
const SLOW_MS = 1000;

const STATES = {
  ...SERVICE_STATES,
  serving: "serves requests",
  "no-target": "has no server",
  waiting: "has no server",
  failing: "requests fail",
};

const collator = new Intl.Collator("en", { numeric: true });

export class HttpService {
  constructor() {
    Object.assign(this, copy("http-service"), { places: [] });
    this.updateRates(null);
    writeRequests(this.slots, null);
  }

  get hasProblem() {
    return this.fact.wrong || this.requests?.is_failing || this.failingServers.length > 0;
  }

  get failingServers() {
    return (this.requests?.servers ?? []).filter(({ is_failing }) => is_failing).map(({ server }) => server);
  }

  update(fact) {
    this.fact = fact;
    const { slots } = this;
    write(slots.name, fact.name);
    write(slots.listen, fact.listen);
    write(slots.queue, describeWaiting(fact.queue));
    for (const kind of ["writes", "reads"]) {
      const { route, names, count: all } = fact[kind];
      const more = all > names.length ? ` +${all - names.length}` : "";
      write(slots[kind], all ? names.join(", ") + more : "no server");
      slots[kind].classList.toggle("problem", !all);
      write(slots[`${kind}Route`], describeRoute(route));
    }
    this.showState();
  }

  updateRates(rates) {
    this.rates = rates;
    write(this.slots.open, count(rates?.open ?? 0, "connection"));
  }

  updateRequests(requests) {
    this.requests = requests;
    writeRequests(this.slots, requests);
    this.showState();
    const places = requests ? listPlaces(requests) : [];
    places.forEach(([name, values], index) => {
      this.places[index] ??= copy("place");
      const { element, slots } = this.places[index];
      if (!element.parentNode) this.element.append(element);
      write(slots.place, name);
      writeRequests(slots, values);
    });
    for (const { element } of this.places.splice(places.length)) element.remove();
  }

  // A missing server or a pause is the cause of failures, so such a state comes first.
  showState() {
    const state = this.fact.state === "serving" && this.requests?.is_failing ? "failing" : this.fact.state;
    write(this.slots.state, STATES[state] ?? state);
    this.slots.state.dataset.state = state === "waiting" ? "no-target" : state;
  }
}

// Returns the name and the values of each row below a service.
function listPlaces({ servers = [], wait }) {
  const p99 = ({ answer }) => answer?.p99_ms ?? 0;
  const worst = servers.toSorted((a, b) => !!b.is_failing - !!a.is_failing || p99(b) - p99(a)).slice(0, SHOWN);
  worst.sort((a, b) => collator.compare(a.server, b.server));
  const places = worst.map((values) => [`at ${values.server}`, values]);
  if (servers.length > SHOWN) places.push([`and ${count(servers.length - SHOWN, "more server")}`, {}]);
  return [...places, ["in lb", { answer: wait }]];
}

// Fills the columns for requests. A value that does not apply to a row stays empty.
function writeRequests(slots, values) {
  const { requests, failed, usual_failure: failure = "", is_failing: isFailing = false, answer } = values ?? {};
  write(slots.rate, !values ? rate(0) : requests ? rate(values.rate) : "");
  write(slots.failed, !values ? "–" : requests ? percent(failed, requests) : "");
  write(slots.failure, /^\d+$/.test(failure) ? `status ${failure}` : failure);
  slots.failed.parentNode.classList.toggle("problem", isFailing);
  for (const name of ["median", "p99"]) {
    const ms = answer?.[`${name}_ms`];
    write(slots[name], !values ? "–" : answer ? latency(ms) : "");
    slots[name].classList.toggle("slow", ms >= SLOW_MS);
  }
}

// Formats a share. Rounding makes it neither 0 % nor 100 %.
function percent(part, whole) {
  const share = (100 * part) / whole;
  if (share > 0 && share < 0.1) return "< 0.1 %";
  return `${quantity(part < whole ? Math.min(share, 99) : 100)} %`;
}
