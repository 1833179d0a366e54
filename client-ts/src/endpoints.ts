/** Notices a run's HTTP requests to models. An error of `fetch`, or a deadline, does not say what it was waiting for. */

import type { AsyncLocalStorage } from "node:async_hooks";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import type { Request } from "./request.ts";

const MODEL_PATH =
  /(\/completions|\/v1\/(responses|messages)|\/openai\/responses|\/api\/(chat|generate)|:(streamG|g)enerateContent|(\/v1(alpha|beta)\d*|\/locations\/[^/]+)\/interactions|(?<!count-tokens):(streamR|r)awPredict|\/model\/.+\/(converse|invoke)[a-z-]*|\.(PredictionService|GenerativeService|GRPCInferenceService)\/\w+|\/xai_api\.Chat\/\w+)(\?|$)/;

/** Where Node.js reports the requests of `fetch`, of `node:http`, and of `node:http2`, which Bedrock's SDK and gRPC use. */
const CHANNELS = ["undici:request:create", "http.client.request.start", "http2.client.stream.created"];

interface HttpMessage {
  request?: { path: string };
  headers?: { ":path"?: string };
}

/** Tells the current run of each request to a model's endpoint, while its client lives. */
export function watchEndpoints(runs: WeakRef<AsyncLocalStorage<Request>>): void {
  for (const channel of CHANNELS)
    subscribe(channel, function notice(message) {
      if (!runs.deref()) unsubscribe(channel, notice);
      const run = runs.deref()?.getStore();
      const { request, headers } = message as HttpMessage;
      if (run && MODEL_PATH.test(request?.path ?? headers?.[":path"] ?? "")) run.hasUnreportedCall = true;
    });
}
