/** After an answer, an error is a failed call if the run has called a model's endpoint since. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, get } from "node:http";
import * as http2 from "node:http2";
import type { AddressInfo } from "node:net";
import { after, test } from "node:test";
import { Evidence, MemoryPublisher } from "../src/index.ts";

const assignment = { flagKey: "route", unitId: "u", variation: "candidate", assignmentUnit: "user" };
const MODEL = "/v1/chat/completions";

const server = createServer((request, response) => {
  if (request.url?.endsWith("?reset")) request.socket.destroy();
  else if (request.url?.endsWith("?hang")) server.emit("hanging");
  else response.writeHead(request.url?.endsWith("?busy") ? 503 : 200).end();
}).listen(0, "127.0.0.1");
await once(server, "listening");
const origin = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
after(() => server.close().closeAllConnections());

/** Bedrock's SDK speaks HTTP/2. */
async function failOverHttp2(url: string): Promise<void> {
  const busy = http2.createServer((_, response) => response.writeHead(429).end()).listen(0, "127.0.0.1");
  await once(busy, "listening");
  const session = http2.connect(`http://127.0.0.1:${(busy.address() as AddressInfo).port}`);
  await once(session.request({ ":path": new URL(url).pathname }).resume(), "end");
  session.close();
  busy.close();
  throw new Error("HTTP 429");
}

const FAULTS: Record<string, (url: string) => Promise<unknown>> = {
  "a broken connection": (url) => fetch(`${url}?reset`),
  "an error status": (url) => fetch(`${url}?busy`).then(({ status }) => Promise.reject(new Error(`HTTP ${status}`))),
  "a deadline": (url) => {
    const deadline = once(server, "hanging").then(() => Promise.reject(new Error("too slow")));
    return Promise.race([fetch(`${url}?hang`), deadline]);
  },
  "an error of node:http": (url) => once(get(`${url}?reset`), "response"),
  "an error of node:http2": failOverHttp2,
};

for (const [name, fail] of Object.entries(FAULTS))
  for (const path of [MODEL, "/orders"])
    test(`${name} at ${path} is listed only for a model`, async () => {
      const published = new MemoryPublisher();
      const answering = new Evidence(published).run(assignment, async (run) => {
        await fetch(origin + MODEL);
        run.executed({ modelRoute: "large" }, { cost: 1 });
        await fail(origin + path);
      });
      await assert.rejects(answering);
      const calls = (published.outcomes[0] as Record<string, unknown>)["evidence.calls"] as { ending?: string }[];
      assert.deepEqual(
        calls.map((call) => call.ending),
        path === MODEL ? [undefined, "failed"] : [undefined],
      );
    });

for (const service of ["google.cloud.aiplatform.v1.PredictionService", "google.firestore.v1.Firestore"])
  test(`a failed gRPC call of ${service} is listed only for a model`, async () => {
    const published = new MemoryPublisher();
    const answering = new Evidence(published).run(assignment, async (run) => {
      run.executed({ modelRoute: "large" }, { cost: 1 });
      await failOverHttp2(`${origin}/${service}/Call`);
    });
    await assert.rejects(answering);
    const calls = (published.outcomes[0] as Record<string, unknown>)["evidence.calls"] as unknown[];
    assert.equal(calls.length, service.endsWith("PredictionService") ? 2 : 1);
  });

for (const [path, isModel] of Object.entries({
  "/v1beta/interactions": true,
  "/v1beta1/projects/shop/locations/global/interactions": true,
  "/v1/projects/shop/locations/global/publishers/anthropic/models/claude-opus-4-5:rawPredict": true,
  "/v1/projects/shop/locations/global/publishers/anthropic/models/claude-opus-4-5:streamRawPredict": true,
  "/v1/projects/shop/locations/global/publishers/anthropic/models/count-tokens:rawPredict": false,
  "/v1/customers/7/interactions": false,
  "/api/v1/interactions": false,
}))
  test(`${path} is ${isModel ? "a" : "no"} model's endpoint`, async () => {
    const published = new MemoryPublisher();
    const answering = new Evidence(published).run(assignment, async (run) => {
      run.executed({ modelRoute: "large" }, { cost: 1 });
      await fetch(`${origin}${path}?reset`);
    });
    await assert.rejects(answering);
    const calls = (published.outcomes[0] as Record<string, unknown>)["evidence.calls"] as unknown[];
    assert.equal(calls.length, isModel ? 2 : 1);
  });
