//! Terminals: the console and pseudo-terminals.

pub(crate) mod console;
pub(crate) mod io;
pub(crate) mod pty;
pub(crate) mod terminal;

use crate::container::ContainerConfig;
use crate::table::Table;
use crate::tty::console::initial_terminals;
use crate::tty::terminal::Terminal;
use pollux_view::OutputStream;
use serde::{Deserialize, Serialize};

/// The console of each container, at the index of that container, and the pseudo-terminals.
#[derive(Serialize, Deserialize)]
pub(crate) struct Terminals {
    table: Table<Terminal>,
    /// The container and the stream whose last output has not ended its line.
    unfinished_line: Option<(usize, OutputStream)>,
}

impl Terminals {
    pub(crate) fn new(containers: &[ContainerConfig]) -> Self {
        Self { table: initial_terminals(containers), unfinished_line: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::Event;
    use crate::ids::TerminalEnd;
    use crate::task::signal::{self, SIGINT};
    use crate::testing::{context, events, tasks};

    #[test]
    fn interrupt_character_signals_the_foreground_group() {
        let mut context = context();
        context.config.containers[0].is_terminal = true;
        let mut tasks = tasks(2);
        let mut terminals = Terminals::new(&context.config.containers);
        terminals.attach_console(&context, 0);
        assert_eq!(terminals.put_into_terminal(&mut context, &mut tasks, TerminalEnd::master(0), b"\x03"), Ok(1));
        assert_eq!([1, 2].map(|pid| tasks.process(pid).unwrap().pending.set()), [signal::bit(SIGINT), 0]);
    }

    #[test]
    fn output_of_a_named_container_has_its_prefix_only_in_the_log_of_the_workload() {
        let mut context = context();
        context.config.containers[0].name = "db".into();
        let mut terminals = Terminals::new(&context.config.containers);
        let stream = OutputStream::Stdout;
        terminals.write_console(&mut context, 0, stream, b"up\n");
        let own = Event::Log { container: Some(0), stream, bytes: b"up\n".to_vec() };
        let combined = Event::Log { container: None, stream, bytes: b"db | up\n".to_vec() };
        assert_eq!(events(&mut context), [own, combined]);
    }
}
