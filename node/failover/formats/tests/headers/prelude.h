/* The headers that define the names in src/pg.rs, and the structures that the extension copies. */
#include "postgres.h"

/* Give the OID of each catalog's TOAST table a name. */
#include "catalog/genbki.h"
#undef DECLARE_TOAST
#define DECLARE_TOAST(name, toast_oid, index_oid) enum { name##_toast = toast_oid }

/* Port has only pointers into these two libraries, whose headers need not be installed. */
#undef ENABLE_GSS
#define USE_OPENSSL 1
typedef void SSL, SSL_CTX, X509;

#include "access/heapam_xlog.h"
#include "access/xact.h"
#include "access/xlog_internal.h"
#include "access/xlogrecord.h"
#include "catalog/pg_control.h"
#include "catalog/pg_database_d.h"
#include "catalog/pg_statistic.h"
#include "catalog/pg_statistic_ext_data.h"
#include "catalog/pg_tablespace_d.h"
#include "catalog/storage_xlog.h"
#include "commands/sequence.h"
#include "commands/tablespace.h"
#include "libpq/libpq.h"
#include "postmaster/bgworker_internals.h"
#include "replication/message.h"
#include "replication/slot.h"
#include "storage/standbydefs.h"

/* The test program is not linked with PostgreSQL's own printf. */
#undef printf

typedef __typeof__(BackgroundWorkerList.head) BackgroundWorkerLink;

#if PG_VERSION_NUM < 160000
#define RelFileLocator RelFileNode
#define spcOid spcNode
#define dbOid dbNode
#define relNumber relNode
#define rlocator rnode
_Static_assert(offsetof(ReplicationSlotPersistentData, invalidated_at) ==
                   offsetof(ReplicationSlotPersistentData, restart_lsn) + sizeof(XLogRecPtr),
               "invalidated_at is where later versions have invalidated");
#endif
