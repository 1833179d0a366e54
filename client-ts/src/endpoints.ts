/** Notices a run's HTTP requests to models. An error of `fetch`, or a deadline, does not say what it was waiting for. */

import { subscribe } from "node:diagnostics_channel";
import type { Request } from "./request.ts";

const MODEL_PATH =
  /(\/completions|\/v1\/(responses|messages)|\/api\/(chat|generate)|:(streamG|g)enerateContent|\/model\/.+\/(converse|invoke)[a-z-]*)(\?|$)/;

/** Tells the current run of each request to a model's endpoint, through `fetch` or `node:http`. */
export function watchEndpoints(current: () => Request | undefined): void {
  for (const channel of ["undici:request:create", "http.client.request.start"])
    subscribe(channel, (message) => {
      const request = current();
      if (request && MODEL_PATH.test((message as { request: { path: string } }).request.path))
        request.hasUnreportedCall = true;
    });
}
