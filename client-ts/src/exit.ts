/** Reports what is lost when the process exits. It is too late to send anything then. */

import type { Request } from "./request.ts";

/** The open runs and the non-empty queues of all clients in this process. */
export const unfinished = { requests: new Set<Request>(), queues: new Set<unknown[]>() };

process.once("exit", () => {
  for (const request of unfinished.requests) request.abandon();
  const count = [...unfinished.queues].reduce((sum, queue) => sum + queue.length, 0);
  if (!count) return;

  const warning = new Error(`${count} events lost: unsent at exit; check the brokers, and await evidence.close()`);
  warning.name = "EvidenceWarning";
  process.emit("warning", warning); // `emitWarning` would wait for a tick that never comes
});
