//! A PostgreSQL server with SQL sessions.

use std::ops::{Deref, DerefMut};

use crate::{Installation, Setting, Sql, SqlFailure, until};

/// A [`pgraft_servers::Server`] to which tests can connect.
pub struct Server(pgraft_servers::Server);

impl Server {
    /// See [`pgraft_servers::Server::create`].
    pub fn create(installation: &Installation, name: &str, settings: &[Setting<'_>]) -> Server {
        Server(pgraft_servers::Server::create(installation, name, settings))
    }

    /// See [`pgraft_servers::Server::copy_of`].
    pub fn copy_of(installation: &Installation, original: &Server, name: &str) -> Server {
        Server(pgraft_servers::Server::copy_of(installation, original, name))
    }

    /// Opens a session in the database `postgres` as soon as the server accepts connections.
    pub fn connect(&self) -> Sql {
        until(
            &format!("{} accepts connections, see {}", self.name, self.log_path().display()),
            || self.try_connect("postgres").ok(),
        )
    }

    /// Tries once to open a session.
    ///
    /// # Errors
    /// If the server does not accept the connection.
    pub fn try_connect(&self, database: &str) -> Result<Sql, SqlFailure> {
        Sql::connect(self.socket_folder(), database)
    }

    /// See [`pgraft_servers::Server::assert_never_crashed`].
    pub fn assert_never_crashed(&self) {
        self.0.assert_never_crashed();
    }
}

impl Deref for Server {
    type Target = pgraft_servers::Server;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
