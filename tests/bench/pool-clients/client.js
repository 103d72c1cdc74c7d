// A client of `bench failover --pools`: node-postgres or ioredis.
// The arguments and the output are described in src/failover/pools/client.rs.

const [library, host, port, work, settings, name] = process.argv.slice(2);
const [SIZE, RATE] = [4, 20];
const isTuned = settings === "recommended";
const SQL = work === "write" ? "insert into requests values ($1, $2)" : "select $1::text, $2::int";

function openPostgres() {
  const pool = new (require("pg").Pool)({ host, port, user: "postgres", max: SIZE });
  if (!isTuned) return (number) => pool.query(SQL, [name, number]);

  pool.on("error", () => {});
  pool.on("connect", (client) => client.on("error", () => {}));
  async function connect(tries = pool.options.max) {
    const client = await pool.connect();
    try {
      await client.query("");
      return client;
    } catch (error) {
      client.release(error);
      if (tries === 0) throw error;
      return connect(tries - 1);
    }
  }
  return async (number) => {
    const client = await connect();
    await client.query(SQL, [name, number]).finally(() => client.release());
  };
}

function openRedis() {
  const Redis = require("ioredis");
  const redis = new Redis({ host, port, ...(isTuned && { connectTimeout: 60000 }) });
  return (number) => redis.rpush("requests", `${name} ${number}`);
}

const oneLine = (error) => String(error.message).replace(/\s+/g, " ");
// A real application would end here.
process.on("uncaughtException", (error) => console.log(`crash ${oneLine(error)}`));

const send = library === "ioredis" ? openRedis() : openPostgres();
(async () => {
  for (let number = 0, next = performance.now(); ; number++) {
    const due = (next -= (Math.log(1 - Math.random()) * 1000) / RATE);
    await new Promise((wake) => setTimeout(wake, Math.max(0, due - performance.now())));
    const report = (outcome) =>
      console.log(`${work} ${number} ${Math.max(0, Math.round(performance.now() - due))} ${outcome}`);
    send(number).then(() => report("ok"), (error) => report(`failed ${oneLine(error)}`));
  }
})();
