// Line charts of the rates over time.

import { quantity, rate, size, slots, throughput, write } from "./text.js";

// Size of the charts in their own coordinates.
const WIDTH = 300;
const HEIGHT = 100;
// Points that are further apart than these times are not connected, because the rates in between
// are unknown. If no page is open, the agent measures the rates every 5 s. Older points are
// averages of a minute.
const MAX_GAP_S = 10;
const MAX_MINUTES_GAP_S = 150;
// Points that are older than this are averages of a minute.
const MINUTES_FROM_S = 290;
// Formats of the values that are no rates.
const FORMATS = { open: quantity, connections: quantity, bytes: size };

// Returns the path of a line. Each point is `[age in seconds, value]`, the oldest one first. The
// last `span` seconds fill the `width`.
export function line(points, span, top, width = span) {
  let path = "";
  let previousAge = Infinity;
  for (const [age, value] of points) {
    const x = ((1 - age / span) * width).toFixed(1);
    const y = (HEIGHT - (value / top) * HEIGHT).toFixed(1);
    const gap = previousAge > MINUTES_FROM_S ? MAX_MINUTES_GAP_S : MAX_GAP_S;
    path += `${previousAge - age > gap ? "M" : "L"}${x} ${y}`;
    previousAge = age;
  }
  return path;
}

// Returns the top of the scale: the first of 1, 2, 3, 5, 10 … that is not below the value.
export function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return unit * [1, 2, 3, 5, 10].find((step) => step * unit >= value);
}

export class Chart {
  constructor(figure) {
    this.slots = slots(figure);
    this.format = figure.dataset.unit === "B/s" ? throughput : rate;
    this.lines = [...figure.querySelectorAll("[data-series]")];
    this.area = figure.querySelector(".area");
    this.marks = figure.querySelector(".marks");
    this.key = figure.querySelector(".key");
  }

  // Draws the rates of the last `span` seconds, and a vertical line at each leader change.
  draw(rates, leaderChanges, now, span) {
    const latest = rates[rates.length - 1];
    for (const [name, node] of Object.entries(this.slots)) {
      if (name in latest) write(node, (FORMATS[name] ?? this.format)(latest[name]));
    }
    const names = this.lines.map((path) => path.dataset.series);
    const top = ceiling(Math.max(...rates.flatMap((point) => names.map((name) => point[name]))));
    write(this.slots.top, this.format(top).replace(/\.0+/, ""));
    for (const path of this.lines) {
      const points = rates.map((point) => [(now - point.at) / 1000, point[path.dataset.series]]);
      path.setAttribute("d", line(points, span, top, WIDTH));
    }
    const first = this.lines[0].getAttribute("d");
    // The area below each connected part of the first line.
    const areas = first.split("M").slice(1).map((part) => {
      const points = part.split("L");
      const [left, right] = [points[0], points[points.length - 1]].map((point) => point.split(" ")[0]);
      return `M${left} ${HEIGHT}L${part}L${right} ${HEIGHT}Z`;
    });
    this.area.setAttribute("d", areas.join(""));
    const visible = leaderChanges.map((at) => WIDTH * (1 - (now - at) / 1000 / span)).filter((x) => x > 0);
    this.marks.setAttribute("d", visible.map((x) => `M${x.toFixed(1)} 0V${HEIGHT}`).join(""));
    this.key.hidden = visible.length === 0;
  }
}
