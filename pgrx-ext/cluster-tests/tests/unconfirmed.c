/* Another preloaded library, for unconfirmed.rs. It starts threads and workers, and reports commits. */
#include "postgres.h"

#include <pthread.h>
#include <signal.h>
#include <unistd.h>

#include "access/xact.h"
#include "executor/spi.h"
#include "fmgr.h"
#include "postmaster/bgworker.h"
#include "postmaster/interrupt.h"
#include "tcop/tcopprot.h"
#include "utils/builtins.h"
#include "utils/snapmgr.h"

PG_MODULE_MAGIC;
PG_FUNCTION_INFO_V1(start_thread);
PG_FUNCTION_INFO_V1(start_worker);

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

/* Commits once: at once, or after SIGTERM. Like many workers, it only notes that signal. */
PGDLLEXPORT void
work(Datum is_late)
{
	pqsignal(SIGTERM, SignalHandlerForShutdownRequest);
	BackgroundWorkerUnblockSignals();
	BackgroundWorkerInitializeConnection("postgres", NULL, 0);
	while (DatumGetBool(is_late) && !ShutdownRequestPending)
		pg_usleep(10000);
	StartTransactionCommand();
	SPI_connect();
	PushActiveSnapshot(GetTransactionSnapshot());
	SPI_execute("CREATE TEMPORARY TABLE scratch (); "
				"INSERT INTO written SELECT 3 FROM pg_advisory_lock_shared(3)", false, 0);
	SPI_finish();
	PopActiveSnapshot();
	CommitTransactionCommand();
	elog(LOG, "the worker relies on its commit");
}

Datum
start_worker(PG_FUNCTION_ARGS)
{
	BackgroundWorker worker = {
		.bgw_name = "scheduler",
		.bgw_function_name = "work",
		.bgw_flags = BGWORKER_SHMEM_ACCESS | BGWORKER_BACKEND_DATABASE_CONNECTION,
		.bgw_start_time = BgWorkerStart_RecoveryFinished,
		.bgw_restart_time = BGW_NEVER_RESTART,
		.bgw_main_arg = PG_GETARG_DATUM(1),
	};

	text_to_cstring_buffer(PG_GETARG_TEXT_PP(0), worker.bgw_library_name, BGW_MAXLEN);
	PG_RETURN_BOOL(RegisterDynamicBackgroundWorker(&worker, NULL));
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
