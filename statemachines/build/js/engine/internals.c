// QuickJS, and the functions that need its private structs.
#include "quickjs.c"

#include "internals.h"

void pgraft_limit_stack(JSRuntime *runtime, size_t bytes) {
  runtime->stack_limit = js_get_stack_pointer() - bytes;
}

bool pgraft_is_handled(JSValueConst promise) {
  const JSPromiseData *data = JS_GetOpaque(promise, JS_CLASS_PROMISE);
  return data->is_handled;
}

void pgraft_settle_heap(JSRuntime *runtime) {
  JS_RunGC(runtime);
  for (int i = 0; i < JS_ARENA_BLOCK_SIZE_COUNT; i++) {
    size_t size = arena_block_sizes[i] - sizeof(JSMallocBlockHeader);
    while (!list_empty(&runtime->arena_state.free_arena_list[i])) js_arena_malloc(runtime, size);
    // This block keeps a new arena alive, which each call would otherwise have to create.
    js_arena_malloc(runtime, size);
  }
  JS_SetGCThreshold(runtime, runtime->malloc_state.malloc_size + (4 << 20));
}
