// Default implementations for state machines in C; see pgraft.h.
#include "pgraft.h"

#include <stdlib.h>
#include <string.h>

#define DEFAULT __attribute__((weak))

machine_list_u8_t pgraft_bytes(const void *bytes, size_t length) {
  machine_list_u8_t copy = {NULL, 0};
  if (length > 0) {
    copy.ptr = malloc(length);
    if (copy.ptr == NULL) abort();
    memcpy(copy.ptr, bytes, length);
    copy.len = length;
  }
  return copy;
}

bool pgraft_reject(types_error_t *error, uint32_t code, const char *message) {
  error->code = code;
  machine_string_dup(&error->message, message);
  return false;
}

bool pgraft_key_after(machine_list_u8_t *last, machine_list_u8_t *end, machine_list_u8_t *next) {
  storage_page_t page;
  storage_scan(last, end, 2, UINT32_MAX, false, true, &page);
  bool found = false;
  const uint8_t *at = page.rows.ptr;
  for (uint32_t row = 0, length; row < page.count && !found; row++, at += 8 + length) {
    memcpy(&length, at, sizeof length);
    found = length != last->len || (length > 0 && memcmp(at + 8, last->ptr, length) != 0);
    if (found) *next = pgraft_bytes(at + 8, length);
  }
  machine_list_u8_free(&page.rows);
  return found;
}

// SplitMix64, as in the SDK for Rust.
uint64_t pgraft_random(uint64_t *state) {
  uint64_t mixed = *state += 0x9e3779b97f4a7c15;
  mixed = (mixed ^ (mixed >> 30)) * 0xbf58476d1ce4e5b9;
  mixed = (mixed ^ (mixed >> 27)) * 0x94d049bb133111eb;
  return mixed ^ (mixed >> 31);
}

uint64_t pgraft_seed(const types_context_t *ctx, const types_caller_t *from) {
  uint64_t session = from->session;
  return ctx->seed ^ (pgraft_random(&session) ^ from->seq) * 0xd1b54a32d192ed03;
}

// The macro `assert` calls this. The function of the C library would need a console.
_Noreturn void __assert_fail(const char *condition, const char *file, int line, const char *function) {
  char text[512], digits[12] = {0}, *first = digits + sizeof digits - 1;
  do *--first = '0' + line % 10;
  while (line /= 10);
  machine_string_t message = {(uint8_t *)text, 0};
  const char *parts[] = {file, ":", first, ": assertion failed: ", condition, NULL};
  for (const char **part = parts; *part; part++) {
    // The message must be UTF-8, also where it is cut.
    for (const char *at = *part; *at && message.len < sizeof text; at++) {
      text[message.len++] = *at & 0x80 ? '?' : *at;
    }
  }
  log_write(LOG_LEVEL_ERROR, &message);
  __builtin_trap();
}

DEFAULT void exports_guest_apply(exports_guest_context_t *ctx,
                                 exports_guest_list_command_t *commands,
                                 exports_guest_list_outcome_t *outcomes) {
  outcomes->len = commands->len;
  outcomes->ptr = calloc(commands->len, sizeof *outcomes->ptr);
  if (commands->len > 0 && outcomes->ptr == NULL) abort();
  for (size_t i = 0; i < commands->len; i++) {
    exports_guest_outcome_t *outcome = &outcomes->ptr[i];
    machine_list_u8_t reply = {NULL, 0};
    types_error_t error = {0, {NULL, 0}};
    uint32_t mark = storage_mark();
    outcome->is_err = !machine_apply(ctx, &commands->ptr[i], &reply, &error);
    if (outcome->is_err) {
      storage_rollback_to(mark);
      outcome->val.err = error;
    } else {
      storage_release(mark);
      outcome->val.ok = reply;
    }
  }
  exports_guest_list_command_free(commands);
}

DEFAULT bool exports_guest_init(exports_guest_context_t *ctx, machine_list_u8_t *config,
                                exports_guest_error_t *error) {
  machine_list_u8_free(config);
  return true;
}

DEFAULT bool exports_guest_check(exports_guest_context_t *ctx, exports_guest_command_t *command,
                                 exports_guest_error_t *error) {
  exports_guest_command_free(command);
  return true;
}

DEFAULT bool exports_guest_react(exports_guest_context_t *ctx, exports_guest_trigger_t *what,
                                 exports_guest_error_t *error) {
  exports_guest_trigger_free(what);
  return true;
}

DEFAULT bool exports_guest_migrate(exports_guest_context_t *ctx, uint32_t from_schema,
                                   uint32_t step, exports_guest_progress_t *progress,
                                   exports_guest_error_t *error) {
  *progress = EXPORTS_GUEST_PROGRESS_DONE;
  return true;
}

DEFAULT bool exports_verification_command_key(machine_list_u8_t *payload, machine_list_u8_t *key) {
  machine_list_u8_free(payload);
  return false;
}

DEFAULT bool exports_verification_query_key(machine_list_u8_t *request, machine_list_u8_t *key) {
  machine_list_u8_free(request);
  return false;
}

DEFAULT bool exports_verification_invariant(exports_verification_context_t *ctx,
                                            machine_string_t *wrong) {
  return true;
}
