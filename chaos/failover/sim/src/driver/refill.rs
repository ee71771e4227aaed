//! Rewinds and copies, and the choice between them.

use pgraft_model_postgres::Data;
use pgraft_supervisor::directory::Rewind;

use super::Driver;
use crate::outcome::{Event, Property};
use crate::planted_bug::PlantedBug;
use crate::world::World;

impl Driver {
    /// Returns the data directory if it is to be rewound.
    pub(super) fn take_data(&self, world: &mut World) -> Option<Data> {
        let server = world.server_mut(self.id);
        let (data, may_rewind) = (server.data.take()?, server.attempts.may_rewind());
        if !(may_rewind || server.lacks_old_wal || server.was_rewound) {
            world.violate(Property::NoNeedlessCopy, &format!("server {} is copied", self.id));
        }
        (may_rewind || world.bug == Some(PlantedBug::EndlessRewinds)).then_some(data)
    }

    pub(super) fn on_unanswered(&mut self, world: &mut World, rewound: Option<Data>) {
        let outcome = world.pick(&[Rewind::Unconnected, Rewind::Broken]);
        let server = world.server_mut(self.id);
        server.was_rewound |= rewound.is_some() && outcome == Rewind::Broken;
        server.data = rewound.filter(|_| server.attempts.after_rewind(outcome));
        self.restart(world);
    }

    pub(super) fn on_fetched(&mut self, world: &mut World, source: Data, is_checkpointed: bool) {
        let work = self.work.take().expect("the run ends with its copy or rewind");
        world.count(if work.rewound.is_some() { Event::Rewind } else { Event::Copy });
        let (loses_wal, server) = (world.one_in(8), world.server_mut(self.id));
        server.lacks_old_wal = work.rewound.is_some() && (server.lacks_old_wal || loses_wal);
        server.data = if let Some(mut data) = work.rewound {
            let outcome = if server.lacks_old_wal { Rewind::Unchanged } else { Rewind::Done };
            if outcome == Rewind::Done && is_checkpointed {
                data.rewind_to(&source);
                server.was_rewound = true;
            }
            server.attempts.after_rewind(outcome).then_some(data)
        } else {
            server.attempts.after_copy();
            Some(source)
        };
        self.restart(world);
    }
}
