// The row of a service at layer 4, and the columns for connections that it shares with the servers.

import { ceiling, line } from "./chart.js";
import { copy, describeQueue, describeRoute, quantity, SERVICE_STATES, throughput, write } from "./text.js";

const TREND_S = 60;
const IDLE = { open: 0, opened: 0, connections: 0, in: 0, out: 0 };

export class Service {
  constructor() {
    Object.assign(this, copy("service"), { trend: [] });
    this.path = this.element.querySelector("path");
    this.updateRates(IDLE);
  }

  get hasProblem() {
    return this.fact.wrong;
  }

  update(fact) {
    this.fact = fact;
    const { slots } = this;
    write(slots.name, fact.name);
    write(slots.listen, fact.listen);
    write(slots.route, describeRoute(fact.route));
    write(slots.state, SERVICE_STATES[fact.state] ?? fact.state);
    slots.state.dataset.state = fact.state;
    write(slots.queue, describeQueue(fact.queue));
  }

  updateRates(rates) {
    this.rates = rates ?? IDLE;
    writeLoad(this.slots, this.rates);
  }

  // `opened` may be shorter than `times`. It then belongs to the last entries of `times`, and the
  // earlier values are 0.
  setTrend(times, opened) {
    const missing = times.length - opened.length;
    this.trend = times.map((at, index) => [at, opened[index - missing] ?? 0]);
  }

  // Draws the new connections of the last minute.
  tick(now) {
    this.trend.push([now, this.rates.opened]);
    while (now - this.trend[0][0] > TREND_S * 1000) this.trend.shift();
    const idle = this.trend.every(([, opened]) => opened === 0);
    // A line at 0 does not have to be drawn again.
    if (idle && this.idle) return;
    this.idle = idle;
    const points = this.trend.map(([at, opened]) => [(now - at) / 1000, opened]);
    const top = ceiling(Math.max(...points.map(([, opened]) => opened)));
    this.path.setAttribute("d", idle ? `M0 100H${TREND_S}` : line(points, TREND_S, top));
  }
}

// Fills the columns for connections and traffic. Without a `load`, they are 0.
export function writeLoad(slots, load) {
  load ??= IDLE;
  write(slots.open, quantity(load.open));
  write(slots.opened, quantity(load.opened));
  write(slots.connections, quantity(load.connections));
  write(slots.bytes, throughput(load.in + load.out));
}
