/** Notices a run's HTTP requests to models. An error of `fetch`, or a deadline, does not say what it was waiting for. */

import type { AsyncLocalStorage } from "node:async_hooks";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import type { Request } from "./request.ts";

const MODEL_PATH =
  /(\/completions|\/v1\/(responses|messages)|\/api\/(chat|generate)|:(streamG|g)enerateContent|\/model\/.+\/(converse|invoke)[a-z-]*)(\?|$)/;

/** Tells the current run of each request to a model's endpoint, through `fetch` or `node:http`, while its client lives. */
export function watchEndpoints(runs: WeakRef<AsyncLocalStorage<Request>>): void {
  for (const channel of ["undici:request:create", "http.client.request.start"])
    subscribe(channel, function notice(message) {
      if (!runs.deref()) unsubscribe(channel, notice);
      const request = runs.deref()?.getStore();
      if (request && MODEL_PATH.test((message as { request: { path: string } }).request.path))
        request.hasUnreportedCall = true;
    });
}
