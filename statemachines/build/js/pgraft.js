// The module "pgraft" for state machines in JavaScript. Keys and values are strings. They are
// stored as UTF-8, and keys are sorted by their UTF-8 bytes.
const host = globalThis.host;

/// Like JSON.stringify, but throws instead of losing NaN, an infinity, a Map or a Set.
export const toJson = (value) => {
  const json = JSON.stringify(value);
  if (json?.includes("null") || json?.includes("{}")) {
    JSON.stringify(value, (name, part) => {
      const isOdd = typeof part === "number" && !Number.isFinite(part);
      if (!isOdd && !(part instanceof Map) && !(part instanceof Set)) return part;
      throw new TypeError(`JSON cannot contain ${part} (in "${name}"); convert it first`);
    });
  }
  return json;
};

/// Throws for a value whose text says nothing about it, such as "[object Object]".
const storable = (value) => {
  if (typeof value === "string" || (value !== undefined && !`${value}`.includes("[object "))) {
    return value;
  }
  throw new TypeError(`keys and values are strings, not ${value}; convert it with toJson`);
};

export const storage = {
  /// Returns the value, or null if the key does not exist.
  get: (key) => host.get(key),
  put: (key, value) => host.put(storable(key), storable(value)),
  /// Returns true if the key existed.
  delete: (key) => host.delete(key),
  /// Deletes all keys from `start` (included) to `end` (excluded) and returns their number. An
  /// empty `end` means no upper bound.
  deleteRange: (start, end) => host.deleteRange(start, end),
  /// Returns pairs of key and value from `start` (included) to `end` (excluded), ordered by key.
  /// Loads `pageRows` rows at a time.
  *scan(start = "", end = "", { reverse = false, pageRows = 100 } = {}) {
    for (let more = true; more; ) {
      let rows;
      [rows, more] = host.scan(start, end, pageRows, reverse);
      yield* rows;
      if (rows.length === 0) return;
      const last = rows.at(-1)[0];
      if (reverse) end = last;
      else start = last + "\0";
    }
  },
};

/// Sets the timer: the host calls `wake` at or after this time (Unix milliseconds). 0 stops the
/// timer.
export const wakeAt = (timeMs) => {
  if (Number.isNaN(timeMs)) throw new TypeError("the time of the timer is NaN");
  host.wakeAt(Math.min(Math.ceil(timeMs), Number.MAX_SAFE_INTEGER));
};

/// Like `wakeAt`, but a time in the past, including 0, means at once. Only null stops the timer.
export const setTimer = (timeMs) => wakeAt(timeMs === null ? 0 : Math.max(timeMs, 1));

/// Emits an event for clients that watch this state machine. A payload that is not a string is
/// converted to JSON.
export const emit = (topic, payload) =>
  host.emit(topic, typeof payload === "string" ? payload : toJson(payload));

/// Sends a command to another state machine of this cluster. Returns an id; `effectDone` receives
/// the outcome with the same id.
export const sendCommand = (machine, command) => host.request(machine, toJson(command));

/// Writes a line to the node's log.
export const log = (message) => host.log(String(message));

/// Rejects the current command or query. Use codes from 101 on.
export const reject = (code, message) => {
  throw { code, message };
};
