/* Another preloaded library, for unconfirmed.rs. It starts a thread, and reports commits. */
#include "postgres.h"

#include <pthread.h>
#include <signal.h>
#include <unistd.h>

#include "access/xact.h"
#include "fmgr.h"
#include "tcop/tcopprot.h"

PG_MODULE_MAGIC;
PG_FUNCTION_INFO_V1(start_thread);

static bool has_thread;

static void *
idle(void *unused)
{
	for (;;)
		pause();
}

/* With true, the library also installs a handler for SIGINT, as a virtual machine can. */
Datum
start_thread(PG_FUNCTION_ARGS)
{
	pthread_t	thread;

	if (PG_GETARG_BOOL(0))
		signal(SIGINT, StatementCancelHandler);
	has_thread = pthread_create(&thread, NULL, idle, NULL) == 0;
	PG_RETURN_VOID();
}

static void
report(XactEvent event, void *unused)
{
	if (has_thread && event == XACT_EVENT_COMMIT && GetTopTransactionIdIfAny())
		elog(LOG, "the library reports a commit");
}

PGDLLEXPORT void
_PG_init(void)
{
	RegisterXactCallback(report, NULL);
}
