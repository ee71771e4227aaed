// The object through which JavaScript and engine/glue.c call each other.

/** Strings are stored as UTF-8. A string as key asks for strings, where the bytes are UTF-8. */
type Data = string | Uint8Array;

declare const pgraftHost: {
  get(key: Data): Data | null;
  put(key: Data, value: Data): void;
  delete(key: Data): boolean;
  deleteRange(start: Data, end: Data): number;
  scan(start: Data, end: Data, limit: number, reverse: boolean, keysOnly: boolean): [[Data, Data][], boolean];
  count(start: Data, end: Data, limit: number): number;
  wakeAt(timeMs: number): void;
  emit(topic: Data, payload: Data): void;
  request(machine: string, command: Data): number;
  log(level: number, message: string): void;
  encode(text: string): Uint8Array;
  /** Null unless the bytes are UTF-8. */
  decode(bytes: Uint8Array): string | null;
  random(): number;
  finishJobs(): void;

  // JavaScript sets these.
  dispatch: object;
  tables: string;
  explain(error: unknown): string;
  rejection(error: unknown): [number, string] | null;
};

interface JSON {
  rawJSON(text: string): object;
}

// The build generates this module: see sources.rs.
declare module "pgraft:project" {
  export const isTypeScript: boolean;
  export const files: string[];
  /** For each line of the bundle: `;LINE`, and ` COLUMN,FILE,SOURCE_LINE` for each of its parts. */
  export const places: string;
}

// The exports of machine.js or machine.ts.
declare module "pgraft:machine";
