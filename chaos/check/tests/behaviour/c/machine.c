// The commands of behaviour.rs in C.
#include <assert.h>
#include <string.h>

#include "pgraft.h"

void exports_guest_describe(exports_guest_manifest_t *manifest) {
  *manifest = (exports_guest_manifest_t){.schema = 1};
}

typedef struct { char name[4]; } row;

void machine_tables(void) { pgraft_table("rows", "", PGRAFT_TEXT, PGRAFT_STRUCT(row, PGRAFT_FIELD(row, name))); }

bool exports_guest_query(exports_guest_context_t *ctx, machine_list_u8_t *request,
                         machine_list_u8_t *answer, types_error_t *error) {
  machine_list_u8_t start = {NULL, 0}, end = {NULL, 0};
  char count = '0';
  for (;;) {
    storage_page_t page;
    storage_scan(&start, &end, 1, 1, false, false, &page);
    count += page.count;
    if (!page.more) break;
    machine_list_u8_t last = {page.rows.ptr + 8, 0};
    memcpy(&last.len, page.rows.ptr, 4);
    if (!pgraft_key_after(&last, &end, &start)) break;
  }
  *answer = pgraft_bytes(&count, 1);
  return true;
}

bool machine_apply(const types_context_t *ctx, const types_command_t *command,
                   machine_list_u8_t *reply, types_error_t *error) {
  static uint8_t page[65536];
  machine_list_u8_t key = {command->payload.ptr + 1, command->payload.len - 2}, value = {page, sizeof page};
  storage_put(&key, &value);
  if (key.ptr[0] == 'r') return pgraft_reject(error, 101, "rejected");
  assert(key.ptr[0] != 'a'); // the assertion
  uint64_t state = pgraft_seed(ctx, &command->caller), number = pgraft_random(&state);
  *reply = pgraft_bytes(&number, sizeof number);
  return true;
}
