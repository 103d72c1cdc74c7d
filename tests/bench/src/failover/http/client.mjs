// A client of `bench failover --http`: fetch. client.rs describes the arguments and the output.

import { setTimeout as sleep } from "node:timers/promises";

const [url, mark, interval] = process.argv.slice(2);

async function send(kind, number) {
  const body = JSON.stringify({ key: "bench", value: `${mark}${number};` });
  try {
    const answer = await (kind === "write" ? fetch(`${url}/kv`, { method: "POST", body }) : fetch(`${url}/kv/bench`));
    const text = await answer.text();
    return answer.status === 200 ? `ok ${answer.headers.get("X-Raft-Node")}` : `failed ${answer.status} ${text}`;
  } catch (error) {
    return `failed ${error.cause ?? error}`;
  }
}

["write", "read"].forEach(async (kind) => {
  for (let number = 0; ; number++) {
    const start = performance.now();
    const outcome = await send(kind, number);
    const duration = Math.round(performance.now() - start);
    console.log(`${kind} ${number} ${duration} ${outcome.replace(/\s+/g, " ")}`);
    await sleep(Math.max(0, interval * (0.5 + Math.random()) - duration));
  }
});
