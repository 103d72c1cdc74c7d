// The connection to the agent: about one update per second as server-sent events.

// Time without an update until the connection is considered lost.
const TIMEOUT_MS = 5000;
const RETRY_MS = 1000;

// Receives updates as long as the page is open, and reconnects after errors.
//
// `onUpdate` gets each update, and whether it is complete. The first update of a connection is
// complete, and later updates only contain changes. `onLost` is called once when the connection is
// lost.
export function listen(onUpdate, onLost) {
  let lost = false;

  function connect() {
    const source = new EventSource("live");
    let isComplete = true;
    let timer;
    const fail = () => {
      clearTimeout(timer);
      source.close();
      if (!lost) onLost();
      lost = true;
      setTimeout(connect, RETRY_MS);
    };
    const startTimer = () => {
      clearTimeout(timer);
      timer = setTimeout(fail, TIMEOUT_MS);
    };
    source.onerror = fail;
    source.onmessage = (event) => {
      startTimer();
      lost = false;
      onUpdate(JSON.parse(event.data), isComplete);
      isComplete = false;
    };
    startTimer();
  }

  connect();
}
