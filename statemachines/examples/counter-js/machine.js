// The counter from ../counter, written in JavaScript. It gives the same replies.
//
// Commands and queries are parsed from JSON before they are passed to these functions. Return
// values are converted to JSON. The key of a row is the name, and the value is the count as text.
import { emit, reject, storage } from "pgraft";

const MALFORMED = 100, EMPTY_NAME = 101, LONG_NAME = 102, NAME_BYTES_MAX = 64;

export const name = "counter";
export const version = "1.0.0";
export const api = 'commands {"add":NAME} {"reset":NAME}, query {"get":NAME}';
export const keyed = true;
/// A table has the rows whose keys begin with its prefix. Its values are "json" or "text".
export const tables = [{ name: "counts", prefix: "", value: "json" }];

/// Returns the verb and the name. Rejects names that are not valid Unicode (unpaired surrogates).
function parse(request, verbs, what) {
  const [[verb, name] = [], ...more] = Object.entries(request);
  const valid = typeof name === "string" && name.isWellFormed();
  if (!valid || more.length > 0 || !verbs.includes(verb)) {
    reject(MALFORMED, `malformed: not a ${what} of the counter`);
  }
  return [verb, name];
}

const count = (name) => Number(storage.get(name) ?? 0);

const utf8Length = (text) => encodeURIComponent(text).replace(/%../g, "x").length;

export function apply(_ctx, _from, command) {
  const [verb, name] = parse(command, ["add", "reset"], "command");
  if (name === "") reject(EMPTY_NAME, "a counter has a name");
  if (utf8Length(name) > NAME_BYTES_MAX) reject(LONG_NAME, "a name has at most 64 bytes");
  const before = count(name);
  if (verb === "reset") {
    storage.delete(name);
    emit(name, 0);
    return before;
  }
  storage.put(name, String(before + 1));
  emit(name, before + 1);
  return before + 1;
}

export const query = (_ctx, request) => count(parse(request, ["get"], "query")[1]);

export const commandKey = (command) => parse(command, ["add", "reset"], "command")[1];

export const queryKey = (request) => parse(request, ["get"], "query")[1];
