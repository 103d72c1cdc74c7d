// The clients with the most connections. The agent reads its whole connection table to find them, so
// they are only requested while the list is open.

import { count, write } from "./text.js";

const INTERVAL_MS = 10000;

const details = document.getElementById("clients");
const list = details.querySelector("ol");
const note = details.querySelector("p");
let timer;

details.addEventListener("toggle", () => {
  clearTimeout(timer);
  if (details.open) load();
});

async function load() {
  try {
    const answer = await fetch("clients");
    const { clients, total, error } = await answer.json();
    if (error) throw new Error(error);
    show(clients);
    write(note, `Of ${count(total, "connection")}, including closed ones that have not expired yet.`);
  } catch (error) {
    write(note, `The clients are not available: ${error.message}`);
  }
  // If the list was closed and opened during the request, another request has set a timer, too.
  clearTimeout(timer);
  if (details.open) timer = setTimeout(load, INTERVAL_MS);
}

function show(clients) {
  const rows = clients.map(({ client, connections }) => {
    const row = document.createElement("li");
    write(row, `${client}: ${count(connections, "connection")}`);
    return row;
  });
  list.replaceChildren(...rows);
}
