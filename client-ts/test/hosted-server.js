/** Serves the route: `node hosted-server.js [serverless]`. `/idle` answers when a platform may freeze the process. */

import { createServer } from "node:http";
import { pipeline, Readable } from "node:stream";
import { createRoute } from "./hosted-route.js";

const pending = [];
const route = createRoute(process.argv[2] === "serverless" ? (promise) => pending.push(promise) : undefined);

const server = createServer((request, response) => {
  if (request.url === "/idle") Promise.all(pending.splice(0)).then(() => response.end("ok"));
  else pipeline(Readable.fromWeb(route(request).body), response, () => {});
});
server.listen(0, "127.0.0.1", () => console.log(`http://127.0.0.1:${server.address().port}`));

process.once("SIGTERM", async () => {
  await route.evidence.close(1000 * process.env.EXIT_TIMEOUT);
  process.exit();
});
