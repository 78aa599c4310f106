//! The mutants of a machine that runs beside the loop. The model has no such machine, so the simulator checks them.

use super::table::Mutant;

const PIPELINE: &str = "crates/core/replication/src/pipeline.rs";

pub(super) const MUTANTS: [Mutant; 2] = [
    Mutant {
        name: "output-before-queued-input",
        rule: "the inputs of a run are logged before its outputs can be released",
        file: PIPELINE,
        old: "        self.log_applied_inputs(io);\n        self.take_outputs(io);",
        new: "        self.take_outputs(io);",
    },
    Mutant {
        name: "queued-input-logged-late",
        rule: "a queued input is logged at the step at which the machine has applied it",
        file: PIPELINE,
        old: "self.protocol.append_record(icount, RecordBody::Input(input));",
        new: "self.protocol.append_record(icount.max(self.machine.icount()), RecordBody::Input(input));",
    },
];
