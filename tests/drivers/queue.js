// The same as app.py, but a job of pg-boss writes each row. It follows the code of docs/applications/frameworks.md.
const PgBoss = require("pg-boss");
const { Client } = require("pg");

(async () => {
  const [boss, client] = [new PgBoss(process.argv[2]), new Client(process.argv[2])];
  const queue = `rows${process.pid}`;
  const write = (job) => client.query("insert into told values ('pg-boss', $1)", [job.data.number]);
  boss.on("error", console.error);
  await Promise.all([boss.start(), client.connect()]);
  await boss.createQueue(queue);
  for (let number = 1; ; number++) {
    await retry(client, (db) => boss.send(queue, { number }, { db }));
    await runJob(boss, client, queue, write);
    console.log(Date.now(), number, "ok");
    await new Promise((resume) => setTimeout(resume, 10));
  }
})();
