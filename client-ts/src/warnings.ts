/** Warnings about how the client is set up. Each text is emitted once per process. */

const emitted = new Set<string>();

/** Texts with the same `key` count as one. */
export function warnOnce(text: string, key = text): void {
  if (emitted.has(key)) return;
  emitted.add(key);
  process.emitWarning(text, "EvidenceWarning");
}

/** Warns of misspelled options, which plain JavaScript would ignore silently. */
export function checkOptions(owner: string, options: object | undefined, known: string[]): void {
  for (const name of Object.keys(options ?? {})) {
    if (!known.includes(name)) warnOnce(`${owner} ignores the unknown option ${name}; it takes ${known.join(", ")}`);
  }
}
