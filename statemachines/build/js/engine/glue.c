// Connects the module interface with QuickJS, and calls the functions of bootstrap.js.
//
// The build calls `start`, which runs the top level of the JavaScript files, and then saves the
// memory in the module. Every instance begins with that memory.
//
// QuickJS needs a clock and a console from its C library. The clock returns the time of the log
// entry. The console and everything else are missing: using them ends the call. An exception that
// is not a rejection ends the call too.
#include "internals.h"
#include "machine.h"

#include <stdlib.h>
#include <string.h>

// Less than the stack of the module, so that a deep recursion throws an exception instead of
// trapping. It allows about 1,200 calls. The host ends a call at about 1,400, and names no line.
#define STACK_BYTES_MAX (STACK_BYTES - (128 << 10))

static JSRuntime *runtime;
static JSContext *js;
// The object with the functions of this file. JavaScript adds its own; see host.d.ts.
static JSValue host;
// True while the build runs the top level of the files.
static bool is_starting;
// Time of the log entry in Unix milliseconds. The clock returns it.
static uint64_t now_ms;
// Two generators, because the ids of a long-lived machine could collide with 64 bits of state.
static uint64_t random_state[2];
// The promises of this call that may be pending, or rejected and not handled.
static JSValue *promises;
static size_t promises_count, promises_room;

_Noreturn static void give_up(const char *message) {
  machine_string_t text;
  machine_string_set(&text, message);
  log_write(LOG_LEVEL_ERROR, &text);
  __builtin_trap();
}

// Writes the exception to the node's log and ends the call.
_Noreturn static void thrown(JSValue error) {
  JSValue text = JS_Call(js, JS_GetPropertyStr(js, host, "explain"), host, 1, &error);
  const char *message = JS_ToCString(js, JS_IsString(text) ? text : error);
  give_up(message ? message : "an exception that has no text");
}

// Ends the build if the top level uses something that only a call has.
static void require_call(const char *what) {
  if (!is_starting) return;
  thrown(JS_NewPlainError(js,
                          "the top level of a file cannot use %s, because it runs only once, "
                          "during the build; move this code into a function",
                          what));
}

// Calls a function that globals.js has added to `host`, and frees the argument.
static JSValue call_host(const char *name, JSValue given) {
  JSValue function = JS_GetPropertyStr(js, host, name);
  JSValue result = JS_IsException(given) ? given : JS_Call(js, function, host, 1, &given);
  JS_FreeValue(js, function);
  JS_FreeValue(js, given);
  return result;
}

// Like require_call, for the time and for random numbers. A package that loads gets fixed ones.
static void require_call_or_package(const char *what) {
  if (is_starting && JS_ToBool(js, call_host("loadsPackage", JS_NewString(js, what))) != 1) {
    require_call(what);
  }
}

// A correction in src/zig.rs makes Date.parse call this.
JSValue pgraft_parse_date(JSValue text) { return call_host("parseDate", text); }

// Functions that the C library of QuickJS would import from WASI. The C part of the library calls
// them by their C names. The part written in Zig uses names of the form `function|module`.

#define WASI(name) int32_t __imported_wasi_snapshot_preview1_##name

WASI(clock_time_get)(int32_t id, int64_t precision, int32_t time) {
  require_call_or_package("the time");
  *(uint64_t *)time = now_ms * 1000000;
  return 0;
}

int32_t closed(int32_t fd) __asm__("fd_close|wasi_snapshot_preview1");
int32_t closed(int32_t fd) { __builtin_trap(); }

WASI(fd_fdstat_get)(int32_t fd, int32_t stat) { __builtin_trap(); }

WASI(fd_seek)(int32_t fd, int64_t offset, int32_t whence, int32_t at) { __builtin_trap(); }

WASI(fd_write)(int32_t fd, int32_t parts, int32_t count, int32_t written) { __builtin_trap(); }

// Conversion of values.

static bool utf8(const uint8_t *at, size_t length) {
  const uint8_t *end = at + length;
  while (at < end) {
    uint8_t lead = *at++;
    if (lead < 0x80) continue;
    size_t more = lead >= 0xf0 ? 3 : lead >= 0xe0 ? 2 : 1;
    if (lead < 0xc2 || lead > 0xf4 || (size_t)(end - at) < more) return false;
    if (lead == 0xe0 && at[0] < 0xa0) return false;
    if (lead == 0xed && at[0] > 0x9f) return false;
    if (lead == 0xf0 && at[0] < 0x90) return false;
    if (lead == 0xf4 && at[0] > 0x8f) return false;
    while (more-- > 0) {
      if ((*at++ & 0xc0) != 0x80) return false;
    }
  }
  return true;
}

// Converts bytes to a string, or to a Uint8Array if they are not valid UTF-8 or `as_bytes` is set.
static JSValue value_of(const uint8_t *bytes, size_t length, bool as_bytes) {
  if (as_bytes || !utf8(bytes, length)) return JS_NewUint8ArrayCopy(js, bytes, length);
  return JS_NewStringLen(js, (const char *)bytes, length);
}

#define TEXT(bytes) value_of((bytes)->ptr, (bytes)->len, false)

// Copies a string or a Uint8Array to memory from malloc, because the generated code frees it.
static machine_list_u8_t bytes_of(JSValueConst value) {
  machine_list_u8_t bytes = {NULL, 0};
  bool is_text = JS_IsString(value);
  const void *from = is_text ? (const void *)JS_ToCStringLen(js, &bytes.len, value)
                             : JS_GetUint8Array(js, &bytes.len, value);
  if (from == NULL) thrown(JS_GetException(js));
  if (bytes.len > 0) {
    bytes.ptr = malloc(bytes.len);
    if (bytes.ptr == NULL) abort();
    memcpy(bytes.ptr, from, bytes.len);
  }
  if (is_text) JS_FreeCString(js, from);
  return bytes;
}

static machine_string_t string_of(JSValueConst value) {
  machine_list_u8_t bytes = bytes_of(value);
  return (machine_string_t){bytes.ptr, bytes.len};
}

static uint64_t number_of(JSValueConst value) {
  int64_t number;
  if (JS_ToInt64(js, &number, value) != 0 || number < 0) give_up("a value is no number");
  return (uint64_t)number;
}

static void set(JSValue object, const char *name, JSValue value) {
  JS_SetPropertyStr(js, object, name, value);
}

// The functions of `host`; host.d.ts has their types. JavaScript checks the arguments.

#define HOST(name) \
  static JSValue host_##name(JSContext *c, JSValueConst self, int count, JSValueConst *given)

HOST(encode) {
  machine_list_u8_t bytes = bytes_of(given[0]);
  JSValue array = value_of(bytes.ptr, bytes.len, true);
  free(bytes.ptr);
  return array;
}

HOST(decode) {
  size_t length;
  const uint8_t *bytes = JS_GetUint8Array(c, &length, given[0]);
  if (bytes == NULL) return JS_EXCEPTION;
  return utf8(bytes, length) ? JS_NewStringLen(c, (const char *)bytes, length) : JS_NULL;
}

HOST(get) {
  require_call("the storage");
  machine_list_u8_t key = bytes_of(given[0]), value;
  bool found = storage_get(&key, &value);
  free(key.ptr);
  if (!found) return JS_NULL;
  JSValue text = value_of(value.ptr, value.len, !JS_IsString(given[0]));
  machine_list_u8_free(&value);
  return text;
}

HOST(put) {
  require_call("the storage");
  machine_list_u8_t key = bytes_of(given[0]), value = bytes_of(given[1]);
  storage_put(&key, &value);
  free(key.ptr);
  free(value.ptr);
  return JS_UNDEFINED;
}

HOST(delete) {
  require_call("the storage");
  machine_list_u8_t key = bytes_of(given[0]);
  bool existed = storage_delete(&key);
  free(key.ptr);
  return JS_NewBool(c, existed);
}

HOST(deleteRange) {
  require_call("the storage");
  machine_list_u8_t start = bytes_of(given[0]), end = bytes_of(given[1]);
  uint64_t rows = storage_delete_range(&start, &end);
  free(start.ptr);
  free(end.ptr);
  return JS_NewInt64(c, (int64_t)rows);
}

HOST(scan) {
  require_call("the storage");
  machine_list_u8_t start = bytes_of(given[0]), end = bytes_of(given[1]);
  storage_page_t page;
  uint32_t limit = (uint32_t)number_of(given[2]);
  bool reverse = JS_ToBool(c, given[3]), keys_only = JS_ToBool(c, given[4]);
  bool as_bytes = !JS_IsString(given[0]);
  storage_scan(&start, &end, limit, 64 << 10, reverse, keys_only, &page);
  free(start.ptr);
  free(end.ptr);
  JSValue rows = JS_NewArray(c);
  const uint8_t *at = page.rows.ptr;
  for (uint32_t i = 0; i < page.count; i++) {
    uint32_t lengths[2];
    memcpy(lengths, at, sizeof lengths);
    at += sizeof lengths;
    JSValue row = JS_NewArray(c);
    JS_SetPropertyUint32(c, row, 0, value_of(at, lengths[0], as_bytes));
    JS_SetPropertyUint32(c, row, 1, value_of(at + lengths[0], lengths[1], as_bytes));
    at += lengths[0] + lengths[1];
    JS_SetPropertyUint32(c, rows, i, row);
  }
  JSValue result = JS_NewArray(c);
  JS_SetPropertyUint32(c, result, 0, rows);
  JS_SetPropertyUint32(c, result, 1, JS_NewBool(c, page.more));
  machine_list_u8_free(&page.rows);
  return result;
}

HOST(count) {
  require_call("the storage");
  machine_list_u8_t start = bytes_of(given[0]), end = bytes_of(given[1]);
  uint32_t rows = storage_count(&start, &end, (uint32_t)number_of(given[2]));
  free(start.ptr);
  free(end.ptr);
  return JS_NewInt64(c, rows);
}

HOST(wakeAt) {
  require_call("the timer");
  storage_wake_at(number_of(given[0]));
  return JS_UNDEFINED;
}

HOST(emit) {
  require_call("events");
  machine_list_u8_t topic = bytes_of(given[0]), payload = bytes_of(given[1]);
  events_emit(&topic, &payload);
  free(topic.ptr);
  free(payload.ptr);
  return JS_UNDEFINED;
}

HOST(request) {
  require_call("other machines");
  machine_list_u8_t machine = bytes_of(given[0]), command = bytes_of(given[1]);
  uint32_t length = (uint32_t)machine.len;
  machine_list_u8_t payload = {NULL, sizeof length + machine.len + command.len};
  payload.ptr = malloc(payload.len);
  if (payload.ptr == NULL) abort();
  memcpy(payload.ptr, &length, sizeof length);
  if (machine.len > 0) memcpy(payload.ptr + sizeof length, machine.ptr, machine.len);
  memcpy(payload.ptr + sizeof length + machine.len, command.ptr, command.len);
  machine_string_t kind;
  machine_string_set(&kind, "command");
  uint64_t id = effects_request(&kind, &payload);
  free(machine.ptr);
  free(command.ptr);
  free(payload.ptr);
  return JS_NewInt64(c, (int64_t)id);
}

HOST(log) {
  machine_string_t message = string_of(given[1]);
  log_write((log_level_t)number_of(given[0]), &message);
  free(message.ptr);
  return JS_UNDEFINED;
}

// The generator SplitMix64, as in the SDK for Rust.
static uint64_t next_random(uint64_t *state) {
  uint64_t mixed = *state += 0x9e3779b97f4a7c15;
  mixed = (mixed ^ (mixed >> 30)) * 0xbf58476d1ce4e5b9;
  mixed = (mixed ^ (mixed >> 27)) * 0x94d049bb133111eb;
  return mixed ^ (mixed >> 31);
}

HOST(random) {
  require_call_or_package("random numbers");
  uint64_t bits = next_random(&random_state[0]) + next_random(&random_state[1]);
  return JS_NewFloat64(c, (double)(bits >> 11) * 0x1p-53);
}

// Makes the random numbers depend on a part of the call's identity. All calls of a log entry have
// the same seed, and the numbers of one call must not depend on the other calls.
static void stir(uint64_t part) {
  random_state[1] ^= part;
  random_state[1] = next_random(&random_state[1]);
}

static void stir_bytes(const void *bytes, size_t length) {
  uint64_t hash = length;
  for (size_t i = 0; i < length; i++) hash = (hash ^ ((const uint8_t *)bytes)[i]) * 0x100000001b3;
  stir(hash);
}

static void drop_finished_promises(void) {
  size_t kept = 0;
  for (size_t i = 0; i < promises_count; i++) {
    JSPromiseStateEnum state = JS_PromiseState(js, promises[i]);
    bool is_caught = state == JS_PROMISE_REJECTED && pgraft_is_handled(promises[i]);
    if (state == JS_PROMISE_FULFILLED || is_caught) JS_FreeValue(js, promises[i]);
    else promises[kept++] = promises[i];
  }
  promises_count = kept;
}

static void on_promise(JSContext *c, JSPromiseHookType event, JSValueConst promise,
                       JSValueConst parent, void *opaque) {
  if (event != JS_PROMISE_HOOK_INIT) return;
  if (promises_count == promises_room) {
    drop_finished_promises();
    promises_room = 2 * promises_count + 64;
    promises = realloc(promises, promises_room * sizeof *promises);
    if (promises == NULL) abort();
  }
  promises[promises_count++] = JS_DupValue(c, promise);
}

// Runs all jobs, so that none is left for the next command. Throws the first exception that nobody
// has handled. Ends the call if a promise stays pending, because the next command could resume it.
HOST(finishJobs) {
  JSValue failure = JS_UNINITIALIZED;
  for (int status; (status = JS_ExecutePendingJob(runtime, &c)) != 0;) {
    if (status > 0) continue;
    JSValue error = JS_GetException(js);
    if (JS_IsUninitialized(failure)) failure = error;
  }
  drop_finished_promises();
  bool is_pending = false;
  for (size_t i = 0; i < promises_count; i++) {
    if (JS_PromiseState(js, promises[i]) == JS_PROMISE_PENDING) is_pending = true;
    else if (JS_IsUninitialized(failure)) failure = JS_PromiseResult(js, promises[i]);
    JS_FreeValue(js, promises[i]);
  }
  promises_count = 0;
  bool has_failed = !JS_IsUninitialized(failure);
  if (is_pending && !is_starting) {
    if (has_failed) thrown(failure);
    give_up("a promise never ends; resolve or reject every promise within the call that creates it");
  }
  return has_failed ? JS_Throw(js, failure) : JS_UNDEFINED;
}

static const JSCFunctionListEntry host_functions[] = {
    JS_CFUNC_DEF("get", 1, host_get),
    JS_CFUNC_DEF("put", 2, host_put),
    JS_CFUNC_DEF("delete", 1, host_delete),
    JS_CFUNC_DEF("deleteRange", 2, host_deleteRange),
    JS_CFUNC_DEF("scan", 5, host_scan),
    JS_CFUNC_DEF("wakeAt", 1, host_wakeAt),
    JS_CFUNC_DEF("emit", 2, host_emit),
    JS_CFUNC_DEF("request", 2, host_request),
    JS_CFUNC_DEF("log", 2, host_log),
    JS_CFUNC_DEF("count", 3, host_count),
    JS_CFUNC_DEF("encode", 1, host_encode),
    JS_CFUNC_DEF("decode", 1, host_decode),
    JS_CFUNC_DEF("random", 0, host_random),
    JS_CFUNC_DEF("finishJobs", 0, host_finishJobs),
};

// The start. A module cannot have imports that only the build provides, so the build answers
// `storage_get` instead: see sources.rs.

// Asks the build. The answer ends with a zero byte, which the length does not count.
static machine_list_u8_t ask(const char *verb, const char *file, const char *name) {
  size_t length = strlen(verb) + strlen(file) + strlen(name) + 2;
  char *text = malloc(length + 1);
  if (text == NULL) abort();
  stpcpy(stpcpy(stpcpy(text, verb) + 1, file) + 1, name);
  machine_list_u8_t question = {(uint8_t *)text, length}, answer;
  if (!storage_get(&question, &answer)) abort();
  free(text);
  answer.len--;
  return answer;
}

static char *resolve(JSContext *c, const char *importer, const char *name, void *opaque) {
  if (!is_starting) {
    JS_ThrowReferenceError(c, "%s cannot load %s during a call; import it at the top level",
                           importer, name);
    return NULL;
  }
  machine_list_u8_t path = ask("resolve", importer, name);
  char *copy = js_strdup(c, (const char *)path.ptr);
  free(path.ptr);
  return copy;
}

static JSModuleDef *load(JSContext *c, const char *name, void *opaque) {
  machine_list_u8_t text = ask("read", name, "");
  int flags = JS_EVAL_TYPE_MODULE | JS_EVAL_FLAG_COMPILE_ONLY;
  JSValue module = JS_Eval(c, (const char *)text.ptr, text.len, name, flags);
  free(text.ptr);
  return JS_IsException(module) ? NULL : JS_VALUE_GET_PTR(module);
}

static void run(const char *code) {
  JSValue done = JS_Eval(js, code, strlen(code), "pgraft:start", JS_EVAL_TYPE_MODULE);
  if (JS_IsException(done) || JS_IsException(host_finishJobs(js, host, 0, NULL))) {
    thrown(JS_GetException(js));
  }
  if (JS_PromiseState(js, done) != JS_PROMISE_FULFILLED) {
    give_up("the top level of a file awaits a promise that never ends");
  }
}

__attribute__((export_name("start"))) void start(void) {
  runtime = JS_NewRuntime();
  if (runtime == NULL) abort();
  pgraft_limit_stack(runtime, STACK_BYTES_MAX);
  JS_SetModuleLoaderFunc(runtime, resolve, load, NULL);
  JS_SetPromiseHook(runtime, on_promise, NULL);
  js = JS_NewContext(runtime);
  if (js == NULL) abort();
  host = JS_NewObject(js);
  int functions = (int)(sizeof host_functions / sizeof *host_functions);
  JS_SetPropertyFunctionList(js, host, host_functions, functions);
  set(JS_GetGlobalObject(js), "pgraftHost", JS_DupValue(js, host));
  is_starting = true;
  // The first file can explain a syntax error in the others.
  run("import './globals.js'");
  run("import './bootstrap.js'");
  JSValue tables = JS_GetPropertyStr(js, host, "tables");
  ask("tables", JS_ToCString(js, tables), "");
  is_starting = false;
  pgraft_settle_heap(runtime);
}

// Calls.

static JSValue context(const types_context_t *ctx) {
  now_ms = ctx->time_ms;
  random_state[0] = ctx->seed;
  random_state[1] = 0;
  stir(ctx->index);
  JSValue object = JS_NewObject(js);
  set(object, "index", JS_NewInt64(js, (int64_t)ctx->index));
  set(object, "term", JS_NewInt64(js, (int64_t)ctx->term));
  set(object, "timeMs", JS_NewInt64(js, (int64_t)ctx->time_ms));
  set(object, "seed", JS_NewBigUint64(js, ctx->seed));
  return object;
}

static JSValue caller(const types_command_t *command) {
  const types_caller_t *from = &command->caller;
  stir(from->session);
  stir(from->seq);
  stir_bytes(from->principal.ptr, from->principal.len);
  stir_bytes(command->payload.ptr, command->payload.len);
  JSValue object = JS_NewObject(js);
  set(object, "principal", TEXT(&from->principal));
  set(object, "session", JS_NewInt64(js, (int64_t)from->session));
  set(object, "seq", JS_NewInt64(js, (int64_t)from->seq));
  return object;
}

// Calls a function of bootstrap.js and frees its arguments. Returns false and sets `error` if the
// function throws a rejection. Any other exception ends the call.
static bool call(const char *name, int count, JSValue *given, JSValue *result,
                 types_error_t *error) {
  stir_bytes(name, strlen(name));
  JSValue dispatch = JS_GetPropertyStr(js, host, "dispatch");
  JSValue function = JS_GetPropertyStr(js, dispatch, name);
  *result = JS_Call(js, function, dispatch, count, given);
  JS_FreeValue(js, function);
  for (int i = 0; i < count; i++) JS_FreeValue(js, given[i]);
  JS_FreeValue(js, dispatch);
  if (!JS_IsException(*result)) return true;
  JSValue why = JS_GetException(js);
  JSValue rejection = JS_Call(js, JS_GetPropertyStr(js, host, "rejection"), host, 1, &why);
  if (error == NULL || !JS_IsObject(rejection)) thrown(why);
  error->code = (uint32_t)number_of(JS_GetPropertyUint32(js, rejection, 0));
  JSValue message = JS_GetPropertyUint32(js, rejection, 1);
  error->message = string_of(message);
  JS_FreeValue(js, rejection);
  JS_FreeValue(js, message);
  JS_FreeValue(js, why);
  return false;
}

#define CALL(name, result, error, ...) \
  call(name, (int)(sizeof(JSValue[]){__VA_ARGS__} / sizeof(JSValue)), (JSValue[]){__VA_ARGS__}, \
       result, error)

// The exported functions of the module.

void exports_guest_describe(exports_guest_manifest_t *manifest) {
  JSValue result;
  call("describe", 0, NULL, &result, NULL);
  manifest->name = string_of(JS_GetPropertyUint32(js, result, 0));
  manifest->version = string_of(JS_GetPropertyUint32(js, result, 1));
  manifest->schema = (uint32_t)number_of(JS_GetPropertyUint32(js, result, 2));
  manifest->migrates_from = (uint32_t)number_of(JS_GetPropertyUint32(js, result, 3));
  manifest->api = string_of(JS_GetPropertyUint32(js, result, 4));
  manifest->keyed = JS_ToBool(js, JS_GetPropertyUint32(js, result, 5)) == 1;
}

void exports_layout_tables(machine_string_t *tables) {
  *tables = string_of(JS_GetPropertyStr(js, host, "tables"));
}

bool exports_guest_init(exports_guest_context_t *ctx, machine_list_u8_t *config,
                        exports_guest_error_t *error) {
  JSValue result, at = context(ctx);
  return CALL("init", &result, error, at, TEXT(config));
}

bool exports_guest_check(exports_guest_context_t *ctx, exports_guest_command_t *command,
                         exports_guest_error_t *error) {
  JSValue result, at = context(ctx);
  return CALL("check", &result, error, at, caller(command), TEXT(&command->payload));
}

void exports_guest_apply(exports_guest_context_t *ctx, exports_guest_list_command_t *commands,
                         exports_guest_list_outcome_t *outcomes) {
  outcomes->len = commands->len;
  outcomes->ptr = calloc(commands->len, sizeof *outcomes->ptr);
  if (commands->len > 0 && outcomes->ptr == NULL) abort();
  for (size_t i = 0; i < commands->len; i++) {
    const types_command_t *command = &commands->ptr[i];
    exports_guest_outcome_t *outcome = &outcomes->ptr[i];
    types_error_t error;
    JSValue result, at = context(ctx);
    uint32_t mark = storage_mark();
    JSValue from = caller(command);
    outcome->is_err = !CALL("apply", &result, &error, at, from, TEXT(&command->payload));
    if (outcome->is_err) {
      storage_rollback_to(mark);
      outcome->val.err = error;
    } else {
      storage_release(mark);
      outcome->val.ok = bytes_of(result);
      JS_FreeValue(js, result);
    }
  }
}

bool exports_guest_react(exports_guest_context_t *ctx, exports_guest_trigger_t *what,
                         exports_guest_error_t *error) {
  JSValue result, at = context(ctx);
  if (what->tag == TYPES_TRIGGER_WAKE) return CALL("wake", &result, error, at);
  types_tuple2_u64_outcome_t *done = &what->val.effect_done;
  stir(done->f0);
  JSValue reply = JS_NULL, refused = JS_NULL;
  if (done->f1.is_err) {
    refused = JS_NewObject(js);
    set(refused, "code", JS_NewInt64(js, done->f1.val.err.code));
    set(refused, "message", TEXT(&done->f1.val.err.message));
  } else {
    reply = TEXT(&done->f1.val.ok);
  }
  return CALL("effectDone", &result, error, at, JS_NewInt64(js, (int64_t)done->f0), reply, refused);
}

bool exports_guest_query(exports_guest_context_t *ctx, machine_list_u8_t *request,
                         machine_list_u8_t *answer, types_error_t *error) {
  JSValue result, at = context(ctx);
  stir_bytes(request->ptr, request->len);
  if (!CALL("query", &result, error, at, TEXT(request))) return false;
  *answer = bytes_of(result);
  return true;
}

bool exports_guest_migrate(exports_guest_context_t *ctx, uint32_t from_schema, uint32_t step,
                           exports_guest_progress_t *progress, exports_guest_error_t *error) {
  JSValue result, at = context(ctx);
  JSValue from = JS_NewInt64(js, from_schema), number = JS_NewInt64(js, step);
  stir(step);
  if (!CALL("migrate", &result, error, at, from, number)) return false;
  bool more = JS_ToBool(js, result) == 1;
  *progress = more ? EXPORTS_GUEST_PROGRESS_MORE : EXPORTS_GUEST_PROGRESS_DONE;
  return true;
}

static bool key(const char *function, machine_list_u8_t *payload, machine_list_u8_t *key) {
  JSValue result;
  CALL(function, &result, NULL, TEXT(payload));
  if (JS_IsNull(result)) return false;
  *key = bytes_of(result);
  return true;
}

bool exports_verification_command_key(machine_list_u8_t *payload, machine_list_u8_t *found) {
  return key("commandKey", payload, found);
}

bool exports_verification_query_key(machine_list_u8_t *request, machine_list_u8_t *found) {
  return key("queryKey", request, found);
}

bool exports_verification_invariant(exports_verification_context_t *ctx, machine_string_t *wrong) {
  JSValue result, at = context(ctx);
  CALL("invariant", &result, NULL, at);
  if (JS_IsNull(result)) return true;
  *wrong = string_of(result);
  return false;
}
