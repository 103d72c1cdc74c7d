// The connection to the agent: about one update per second as server-sent events.
//
// A browser opens at most six connections to a server, and further requests wait. So the tabs share
// one connection: the tab that has connected last passes its updates to the other tabs.

// Time without an update until the connection is considered lost.
const TIMEOUT_MS = 5000;
const RETRY_MS = 1000;

// Receives updates as long as the page is open, and reconnects after errors.
//
// `onUpdate` gets each update, and whether it is complete. The first update of a connection is
// complete, and later updates only contain changes. `onLost` is called once when the connection is
// lost.
export function listen(onUpdate, onLost) {
  // A message is `{ id, data, isComplete }`, or only `{ id }` at the end of that connection.
  const tabs = new BroadcastChannel(new URL("live", location).pathname);
  // ID of the connection whose updates this tab shows. A later connection has a higher ID.
  let current = 0;
  // That connection, if it belongs to this tab.
  let source = null;
  let timer;
  let lost = false;

  function schedule(action, ms) {
    clearTimeout(timer);
    timer = setTimeout(action, ms);
  }

  function show({ data, isComplete }) {
    // If the updates of another tab stop, the browser may only have frozen that tab.
    schedule(source ? fail : connect, TIMEOUT_MS);
    lost = false;
    onUpdate(JSON.parse(data), isComplete);
  }

  function connect() {
    source?.close();
    source = new EventSource("live");
    current = Math.max(Date.now(), current + 1) + Math.random();
    let isComplete = true;
    source.onerror = fail;
    source.onmessage = ({ data }) => {
      const update = { id: current, data, isComplete };
      isComplete = false;
      tabs.postMessage(update);
      show(update);
    };
    schedule(fail, TIMEOUT_MS);
  }

  function disconnect() {
    if (!source) return;
    source.close();
    source = null;
    tabs.postMessage({ id: current });
    schedule(connect, RETRY_MS);
  }

  function fail() {
    disconnect();
    if (!lost) onLost();
    lost = true;
  }

  tabs.onmessage = ({ data: update }) => {
    if (update.isComplete && update.id > current) {
      source?.close();
      source = null;
      current = update.id;
    }
    if (update.id !== current) return;
    if (update.data) show(update);
    else connect();
  };
  addEventListener("pagehide", disconnect);
  connect();
}
