// Header for state machines in C. It includes the generated header "machine.h".
//
// You must write `exports_guest_describe`, `machine_apply` and `exports_guest_query`. All other
// functions of the interface have default implementations in defaults.c. To replace one, write a
// function with the same name. The generated code frees the memory that you return, so allocate it
// with malloc.
#ifndef PGRAFT_H
#define PGRAFT_H

#include "machine.h"

// Rejection code for a payload that is not a valid command or query.
#define PGRAFT_MALFORMED 100

// Applies one command. Returns true and sets `reply`, or returns false and sets `error` (with a
// code of at least 100). If it returns false, all changes made by the command are undone. A reply
// or message may be empty.
bool machine_apply(const types_context_t *ctx, const types_command_t *command,
                   machine_list_u8_t *reply, types_error_t *error);

// Returns a copy of these bytes, allocated with malloc.
machine_list_u8_t pgraft_bytes(const void *bytes, size_t length);

// Sets `error` and returns false. Example: `return pgraft_reject(error, 101, "no such key");`
bool pgraft_reject(types_error_t *error, uint32_t code, const char *message);

// Like storage_wake_at, but the time 0 means at once, and does not stop the timer.
static inline void pgraft_set_timer(uint64_t time_ms) { storage_wake_at(time_ms ? time_ms : 1); }

// Finds the first key after `last` and before `end`, at which the next page of a scan starts.
// Returns false if there is none. Unlike `last` with a zero byte added, the key is never too long.
bool pgraft_key_after(machine_list_u8_t *last, machine_list_u8_t *end, machine_list_u8_t *next);

// Random numbers that differ for each command and are equal on all nodes. They are no secrets.
//
//   uint64_t state = pgraft_seed(ctx, &command->caller), id = pgraft_random(&state);
uint64_t pgraft_seed(const types_context_t *ctx, const types_caller_t *from);
uint64_t pgraft_random(uint64_t *state);

// Optional: describes the tables, with one call of pgraft_table for each. Example:
//
//   pgraft_table("accounts", "a/", PGRAFT_TEXT,
//                PGRAFT_STRUCT(struct row, PGRAFT_FIELD(struct row, paid), PGRAFT_FIELD(struct row, owed)));
void machine_tables(void);

// A table has the rows whose keys begin with `prefix`. `key` is the format of the rest of the key.
void pgraft_table(const char *name, const char *prefix, const char *key, const char *value);

// Formats. A number or a struct is stored as it is in memory. Other fields are shown as bytes.
#define PGRAFT_TEXT "\"text\""
#define PGRAFT_JSON "\"json\""
#define PGRAFT_BYTES "\"raw\""
#define PGRAFT_NUMBER(type) PGRAFT_FORMAT_OF((type)0)
#define PGRAFT_STRUCT(type, ...) pgraft_struct(sizeof(type), (const char *[]){__VA_ARGS__, NULL})
#define PGRAFT_FIELD(type, name) \
  ({ _Static_assert(!PGRAFT_IS_POINTER(((type *)0)->name), "a row cannot contain a pointer: " #name); \
     pgraft_field(#name, __builtin_offsetof(type, name), PGRAFT_FORMAT_OF(((type *)0)->name)); })

// Used by these macros. An array has the class of a pointer too, but the comma changes its type.
#define PGRAFT_IS_POINTER(value) \
  (__builtin_classify_type(value) == __builtin_classify_type((void *)0) && \
   __builtin_types_compatible_p(__typeof__(value), __typeof__(((void)0, value))))
#define PGRAFT_FORMAT_OF(value) \
  _Generic(value, bool: "\"bool\"", float: "\"f32\"", double: "\"f64\"", uint8_t: "\"u8\"", int8_t: "\"i8\"", \
           uint16_t: "\"u16le\"", uint32_t: "\"u32le\"", unsigned long: "\"u32le\"", uint64_t: "\"u64le\"", \
           int16_t: "\"i16le\"", int32_t: "\"i32le\"", long: "\"i32le\"", int64_t: "\"i64le\"", \
           default: pgraft_array(sizeof(value)))
const char *pgraft_array(size_t size);
const char *pgraft_field(const char *name, size_t offset, const char *format);
const char *pgraft_struct(size_t size, const char **fields);

#endif
