/** Reads the errors of model calls. Their messages may quote a prompt, and are never read. */

const MAX_NAME_LENGTH = 256;

/** Returns an error's class. The AI SDK has one class for all HTTP errors, so the status says more there. */
export function errorType(error: unknown): string | undefined {
  if (error instanceof Response) return String(error.status);
  if (!(error instanceof Error)) return undefined;
  if (error.name === "AI_APICallError" && "statusCode" in error && typeof error.statusCode === "number")
    if (error.statusCode >= 400) return String(error.statusCode);
  const name = error.name === "Error" ? error.constructor.name : error.name;
  return String(name).slice(0, MAX_NAME_LENGTH) || undefined;
}

/** Returns the finish reason for which OpenAI's `parse` has thrown this error; undefined for a failure. */
export function finishReason(error: unknown): string | undefined {
  if (/LengthFinishReasonError/.test(namesOf(error))) return "length";
  return /ContentFilterFinishReasonError/.test(namesOf(error)) ? "content_filter" : undefined;
}

/** Returns whether a model's SDK has thrown this error, or its cause, for a failed call. */
export function isFromModel(error: unknown): boolean {
  if (!(error instanceof Error)) return false;
  return [error, error.cause].some((link) => {
    const classes = classesOf(link).join(" ");
    return /APIError (OpenAI|Anthropic)Error/.test(classes) || /^AI_(APICall|Retry)Error /.test(namesOf(link));
  });
}

function classesOf(value: unknown): string[] {
  const prototype = value instanceof Error && Object.getPrototypeOf(value);
  return prototype ? [prototype.constructor.name, ...classesOf(prototype)] : [];
}

/** A timeout is a failure, even if it arrives through an abort signal. */
export function isAbort(error: unknown, signal?: AbortSignal): boolean {
  const wasAborted = signal?.aborted || /AbortError/.test(namesOf(error));
  return wasAborted && !isTimeout(error) && !isTimeout(signal?.reason);
}

export function isTimeout(error: unknown): boolean {
  return error instanceof Error && /TimeoutError/.test(`${namesOf(error)} ${namesOf(error.cause)}`);
}

/** Returns an error's name and class name, because all errors of the openai package have the name `Error`. */
function namesOf(error: unknown): string {
  return error instanceof Error ? `${error.name} ${error.constructor.name}` : "";
}
