//! Runs overlapping attempts to connect, as [`attempts`] decides.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::attempts;

/// A new connection.
#[derive(Debug)]
pub struct Reached<S> {
    /// The connection, without any options set.
    pub stream: S,
    /// How long the successful attempt has taken.
    pub round_trip: Duration,
}

struct Attempt<F> {
    address: SocketAddr,
    began: Instant,
    outcome: Pin<Box<F>>,
}

/// Tries the addresses in turn, until one accepts or each has failed.
pub(super) async fn first<S, F: Future<Output = io::Result<S>>>(
    addresses: &[SocketAddr],
    unanswered_since: Instant,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<Reached<S>> {
    let mut addresses = VecDeque::from(addresses.to_vec());
    let (mut open, mut last) = (Vec::new(), io::Error::from(io::ErrorKind::NotFound));
    while let Some(&address) = addresses.front() {
        addresses.rotate_left(1);
        if open.len() == attempts::OPEN_MAX {
            open.remove(1);
        }
        open.push(Attempt { address, began: Instant::now(), outcome: Box::pin(connect(address)) });
        let ended = poll_fn(|context| {
            for Attempt { address, began, outcome } in &mut open {
                if let Poll::Ready(outcome) = outcome.as_mut().poll(context) {
                    let reached = |stream| Reached { stream, round_trip: began.elapsed() };
                    return Poll::Ready((*address, outcome.map(reached)));
                }
            }
            Poll::Pending
        });
        let (address, outcome) = tokio::select! {
            biased;
            ended = ended => ended,
            () = sleep(attempts::pause(unanswered_since.elapsed())) => continue,
        };
        match outcome {
            Ok(reached) => return Ok(reached),
            Err(error) => last = error,
        }
        addresses.retain(|it| *it != address);
        open.retain(|it| it.address != address);
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;
    use std::rc::Rc;

    use tokio::time::timeout;

    use super::*;

    fn port(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_follows_soon_after_a_gap() {
        for case in [[0, 0], [1_050, 1], [1_450, 300], [0, 3_000]] {
            let ([gap, round_trip], began) = (case.map(Duration::from_millis), Instant::now());
            let connect = |_| async move {
                if began.elapsed() < gap {
                    pending::<()>().await;
                }
                sleep(round_trip).await;
                Ok(())
            };
            let limit = gap + round_trip + Duration::from_millis(100);
            let reached = timeout(limit, first(&[port(1)], began, connect)).await;
            assert_eq!(reached.unwrap().unwrap().round_trip, round_trip, "{case:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_server_costs_few_sockets_and_packets() {
        let (since, count) = (Instant::now(), Rc::new(Cell::new(0)));
        sleep(Duration::from_secs(10)).await;
        let connect = |_| {
            assert!(Rc::strong_count(&count) <= attempts::OPEN_MAX);
            let socket = Rc::clone(&count);
            async move {
                socket.update(|it| it + 1);
                pending::<io::Result<()>>().await
            }
        };
        let limit = Duration::from_millis(59_900);
        assert!(timeout(limit, first(&[port(1)], since, connect)).await.is_err());
        assert_eq!((count.get(), Rc::strong_count(&count)), (120, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn it_fails_only_when_each_address_has_failed() {
        let connect = |address: SocketAddr| async move {
            match address.port() {
                1 => pending().await,
                2 | 3 => Err(io::ErrorKind::ConnectionRefused.into()),
                other => Ok(other),
            }
        };
        let began = Instant::now();
        let error = first(&[2, 3].map(port), began, connect).await.unwrap_err();
        assert_eq!((error.kind(), Instant::now()), (io::ErrorKind::ConnectionRefused, began));
        assert_eq!(first(&[1, 2, 4].map(port), began, connect).await.unwrap().stream, 4);
    }
}
