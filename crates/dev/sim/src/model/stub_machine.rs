//! A minimal deterministic machine whose state is an icount (the number of steps executed) and its input history. It
//! emits one output every two steps. Each output contains all earlier inputs, so machines with different histories
//! produce different outputs.

use pollux_types::{ConsoleId, Input, Output};

/// Steps per time slice. The output occurs at the first step, after any input and before the primary logs its output
/// barrier.
pub const SLICE_STEPS: u8 = 2;

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct StubMachine {
    /// Steps since reset.
    pub icount: u8,
    /// Icount and value of each input.
    inputs: Vec<(u8, u8)>,
}

/// An output: its icount and all earlier inputs.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct StubOutput {
    /// Step at which the output was produced.
    pub icount: u8,
    inputs: Vec<(u8, u8)>,
}

impl StubMachine {
    /// Applies an input at the current icount.
    pub fn apply_input(&mut self, value: u8) {
        self.inputs.push((self.icount, value));
    }

    /// Runs to `until` and returns the outputs produced.
    pub fn run(&mut self, until: u8) -> Vec<StubOutput> {
        let from = self.icount.min(until);
        self.icount = self.icount.max(until);
        (from + 1..=until).filter_map(|icount| self.output_at(icount)).collect()
    }

    /// Returns the output produced at a past step, if any.
    #[must_use]
    pub fn output_at(&self, icount: u8) -> Option<StubOutput> {
        let inputs = || self.inputs.iter().copied().filter(|(at, _)| *at < icount).collect();
        (icount % SLICE_STEPS == 1 && icount <= self.icount).then(|| StubOutput { icount, inputs: inputs() })
    }
}

impl StubMachine {
    /// Encodes the state for a checkpoint.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let inputs = self.inputs.iter().flat_map(|(at, value)| [*at, *value]);
        [self.icount].into_iter().chain(inputs).collect()
    }

    /// Decodes the result of [`Self::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let (icount, inputs) = bytes.split_first().map_or((0, &[][..]), |(icount, inputs)| (*icount, inputs));
        Self { icount, inputs: inputs.chunks_exact(2).map(|pair| (pair[0], pair[1])).collect() }
    }
}

impl StubOutput {
    /// Encodes the output as console bytes.
    #[must_use]
    pub fn to_output(&self) -> Output {
        let inputs = self.inputs.iter().flat_map(|(at, value)| [*at, *value]);
        Output::Console { console: ConsoleId::Uart, bytes: [self.icount].into_iter().chain(inputs).collect() }
    }

    /// Decodes the result of [`Self::to_output`].
    #[must_use]
    pub fn from_output(output: &Output) -> Option<Self> {
        let Output::Console { bytes, .. } = output else { return None };
        let (icount, inputs) = bytes.split_first()?;
        Some(Self { icount: *icount, inputs: inputs.chunks_exact(2).map(|pair| (pair[0], pair[1])).collect() })
    }
}

/// Encodes `value` as a console input.
#[must_use]
pub fn to_input(value: u8) -> Input {
    Input::Console { console: ConsoleId::Uart, bytes: vec![value] }
}

/// Decodes the result of [`to_input`].
#[must_use]
pub fn from_input(input: &Input) -> Option<u8> {
    match input {
        Input::Console { bytes, .. } => bytes.first().copied(),
        _ => None,
    }
}
