// The same as app.py, with node-postgres: node app.js URL
const { Pool } = require("pg");

const pool = new Pool({ connectionString: process.argv[2] });
const report = (number, result) => console.log(Date.now(), number, result);
pool.on("connect", (client) => client.on("error", () => {}));
pool.on("error", () => report(0, "closed"));

(async () => {
  for (let number = 1; ; number++) {
    let client;
    try {
      client = await pool.connect();
      await client.query("begin");
      await client.query("insert into told values ($1, $2)", ["node-postgres", number]);
      await client.query("commit");
      report(number, "ok");
    } catch (error) {
      report(number, error.code ?? "closed");
      await client?.query("rollback").catch(() => {});
    }
    client?.release();
    await new Promise((resume) => setTimeout(resume, 10));
  }
})();
