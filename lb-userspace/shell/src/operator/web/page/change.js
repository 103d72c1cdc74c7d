// Changes to a server. Each one needs a confirmation and the token of `web.token_file`.

import { write } from "./text.js";

// Key of the token in the session storage, which is deleted when the tab is closed.
const TOKEN = "lb-token";

const dialog = document.getElementById("question");
const title = document.getElementById("question-title");
const consequence = document.getElementById("consequence");
const refusal = document.getElementById("refusal");
const yes = document.getElementById("yes");
const weight = document.getElementById("weight");
const token = document.getElementById("token");

const CHANGES = {
  drain: {
    question: (server) => `Drain ${server}?`,
    button: "Drain",
    effect: "It gets no new connections. Open connections can continue for the service's drain_timeout, and are then reset.",
  },
  maint: {
    question: (server) => `Set ${server} to maintenance?`,
    button: "Set to maintenance",
    effect: "It gets no new connections. Open connections end as set in on_down, by default at once.",
  },
  ready: {
    question: (server) => `Set ${server} to ready?`,
    button: "Set to ready",
    effect: "It gets connections as soon as its checks and its role allow it.",
  },
  weight: {
    question: (server) => `Change the weight of ${server}?`,
    button: "Change the weight",
    effect: "The weight is its share of new connections, relative to the other servers.",
  },
};
const SLOW_MS = 2000;
const SLOW = "The agent has not answered yet. If it has received the change, Cancel does not undo it.";
const WRONG_TOKEN = "That is the wrong token.";
// The agent has no token with other characters, and browsers cannot send some of them.
const TOKEN_FORMAT = /^[!-~]+$/;
const DURATION = "The change stays in effect after a restart of lb, until you change it again.";

// Server and change of the open dialog.
let request;
// Aborts the request that has no answer yet.
let pending;

// Opens the dialog for a change of `server`.
export function ask(server, change) {
  const { question, button, effect } = CHANGES[change];
  request = { server, change };
  write(title, question(`${server.pool}/${server.name}`));
  const leads = server.leads && (change === "drain" || change === "maint");
  const warning = leads ? `It is the leader of ${server.pool}: writes fail until another server is. ` : "";
  write(consequence, `${warning}${effect} ${DURATION}`);
  write(yes, button);
  write(refusal, "");
  show(weight, change === "weight");
  weight.querySelector("input").value = server.weight;
  const configured = server.configured_weight;
  write(weight.querySelector("small"), configured ? `${configured} restores the weight in the configuration.` : "");
  show(token, !sessionStorage.getItem(TOKEN));
  dialog.showModal();
  focusNextStep();
}

// Moves the focus to the first field, or else to the confirming button. The browser would select
// "Cancel", so that Enter would close the dialog as it does after a change.
function focusNextStep() {
  const field = dialog.querySelector("input:enabled");
  (field ?? yes).focus();
  field?.select();
}

// Shows or hides a field. A hidden field is disabled, so that the browser does not require a value.
function show(label, shown) {
  label.hidden = !shown;
  label.querySelector("input").disabled = !shown;
}

document.getElementById("no").addEventListener("click", () => dialog.close());

// If Enter is still held after it has opened the dialog, its repetition must not confirm the change.
dialog.addEventListener("keydown", (event) => {
  if (event.repeat && event.key === "Enter") event.preventDefault();
});

// A request that the browser has not sent yet must not be sent after "Cancel".
dialog.addEventListener("close", () => {
  pending?.abort();
  token.querySelector("input").value = "";
});

dialog.querySelector("form").addEventListener("submit", async (event) => {
  event.preventDefault();
  const typed = token.querySelector("input");
  const secret = sessionStorage.getItem(TOKEN) ?? typed.value.trim();
  pending = new AbortController();
  const { signal } = pending;
  const slow = setTimeout(() => write(refusal, SLOW), SLOW_MS);
  yes.disabled = true;
  const error = await post(body(request), secret, signal);
  yes.disabled = false;
  clearTimeout(slow);
  if (signal.aborted) return;
  if (!error) return dialog.close();
  write(refusal, error);
  if (error.startsWith(WRONG_TOKEN)) {
    sessionStorage.removeItem(TOKEN);
    show(token, true);
    typed.value = "";
    typed.focus();
  } else {
    // The button has lost the focus while it was disabled.
    focusNextStep();
  }
});

function body({ server, change }) {
  const named = { pool: server.pool, server: server.name };
  return change === "weight"
    ? { change, ...named, weight: Number(weight.querySelector("input").value) }
    : { change: "state", ...named, state: change };
}

// Sends a change, as `lb set` and `lb drain` do. Returns the error or the balancers that have not
// confirmed the change, or null.
async function post(change, secret, signal) {
  if (!TOKEN_FORMAT.test(secret)) return `${WRONG_TOKEN} It has a space, or a special or invisible character.`;
  try {
    const answer = await fetch("v1/overrides", {
      method: "POST",
      headers: {
        Authorization: `Bearer ${secret}`,
        "Content-Type": "application/json",
      },
      body: JSON.stringify(change),
      signal,
    });
    if (answer.status === 401) return WRONG_TOKEN;
    if (answer.ok) {
      sessionStorage.setItem(TOKEN, secret);
      const { peers = [] } = await answer.json();
      const missing = peers.filter(({ confirmed }) => !confirmed);
      const warnings = missing.map(({ address, problem }) => `${address} did not confirm: ${problem}.`);
      return warnings.length ? `The change is active on this balancer. ${warnings.join(" ")}` : null;
    }
    const { error } = await answer.json();
    return error;
  } catch {
    return "The agent did not answer. Check below whether the server was changed before you try again.";
  }
}
