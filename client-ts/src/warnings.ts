/** Warnings about how the client is set up. Each text is emitted once per process. */

const emitted = new Set<string>();

export function warnOnce(text: string): void {
  if (emitted.has(text)) return;
  emitted.add(text);
  process.emitWarning(text, "EvidenceWarning");
}

/** Warns of misspelled options, which plain JavaScript would ignore silently. */
export function checkOptions(owner: string, options: object | undefined, known: string[]): void {
  for (const name of Object.keys(options ?? {})) {
    if (!known.includes(name)) warnOnce(`${owner} ignores the unknown option ${name}; it takes ${known.join(", ")}`);
  }
}
