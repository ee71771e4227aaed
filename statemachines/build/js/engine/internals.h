#include "quickjs.h"

// Like JS_SetMaxStackSize, which QuickJS ignores in WebAssembly.
void pgraft_limit_stack(JSRuntime *runtime, size_t bytes);

// Whether some code has awaited the promise, or has called its `then` or `catch`.
bool pgraft_is_handled(JSValueConst promise);

// Prepares the heap for the snapshot. The host copies each page to which a call writes. So this
// fills the holes between the objects, and postpones the garbage collector, which visits them all.
void pgraft_settle_heap(JSRuntime *runtime);
