//! Sends the answers that consist of several responses. Each function returns the last answer.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::clients::gateway::Gateway;
use crate::clients::gateway::changes::Progress;
use crate::rpc::{Answer, Failure, FailureKind, Request, Response};
use crate::state::snapshots::Chunks;

/// How long a client may take to read a chunk of a snapshot. While a snapshot is open, SQLite
/// cannot shorten the write-ahead log of state.db.
pub(super) const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Time between two reports of progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Opens a snapshot or a list of rows and sends its chunks, if one of the `turns` is free.
pub(super) async fn send_chunks(
    open: impl Future<Output = Result<Chunks, Answer>>,
    (turns, busy): (&Semaphore, &str),
    id: u64,
    stream: &mut (impl AsyncWrite + Unpin),
) -> io::Result<Answer> {
    let Ok(_turn) = turns.try_acquire() else {
        let failure = Failure::new(FailureKind::Busy, busy);
        return Ok(Answer::Failed(failure.hint("Try again when it is finished.")));
    };
    let mut chunks = match open.await {
        Ok(chunks) => chunks,
        Err(answer) => return Ok(answer),
    };
    loop {
        match chunks.recv().await.unwrap_or_else(|| Err("its reader has ended".to_owned())) {
            Ok(Some(chunk)) => send(chunk.to_vec(), id, stream).await?,
            Ok(None) => return Ok(Answer::Done),
            Err(why) => {
                let message = format!("the state cannot be read: {why}");
                return Ok(Answer::Failed(Failure::new(FailureKind::Internal, message)));
            }
        }
    }
}

/// Carries out a change, and sends its progress.
pub(super) async fn follow_change(
    gateway: &Gateway,
    request: Request,
    stream: &mut (impl AsyncWrite + Unpin),
) -> io::Result<Answer> {
    let (id, progress) = (request.id, Progress::default());
    let mut change = Box::pin(gateway.handle_with(request, Some(&progress)));
    loop {
        if let Ok(answer) = timeout(PROGRESS_EVERY, &mut change).await {
            return Ok(answer);
        }
        if let Err(error) = send(progress.replace(String::new()).into(), id, stream).await {
            // A command that is dropped on its way would keep its place in the session.
            progress.gone.notify_one();
            change.await;
            return Err(error);
        }
    }
}

async fn send(chunk: Vec<u8>, id: u64, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let response = Response { id, answer: Answer::Chunk(chunk) };
    timeout(CHUNK_TIMEOUT, stream.write_all(&response.encode())).await?
}
