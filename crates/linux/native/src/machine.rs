//! The node's half of a native machine: asks the guest's process, and believes what must be believed.
//!
//! Invariants: the guest's process stands still but from [`Machine::run`] until that, or a later one, has brought its answer.
//! What enters the machine is kept until it runs the next time, for it changes nothing before that.

use crate::config::{Hardware, MachineConfig, disks};
use crate::file;
use crate::initial::InitialSnapshot;
use crate::model::CpuModel;
use crate::process::Process;
use crate::slice::{Cutting, ENDS, PIECE_BYTES, SLICE, SLICE_BYTES, STARVED, Slices, bytes_max};
use crate::snapshot::{Builder, Frozen, Root, Standing};
use crate::talk::{Answer, Ask, Link, Stopped};
use crate::watchdog::Watchdog;
use pollux_libos::Setup;
use pollux_libos::desk::{DESK, DESK_ROOM};
use pollux_machine::{
    Freeze, Inspect, Machine, MemorySource, Parts, Preempt, Replayable, Restore, Stop, TrackChanges,
};
use pollux_types::{Clock, ConsoleId, Digest, DiskOp, DiskRequest, Icount, Input, Output, SlotId, VirtTime};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often in a row the node may wait in vain, 10 ms each time, before it takes the library OS for broken.
const SILENCES_MAX: u32 = 6000;
/// How often it looks at the machine's memory.
const WEIGH_EVERY: Duration = Duration::from_millis(5);
/// Bytes of a program's last words.
const SAID_MAX: usize = 2000;

/// Bytes that one disk request may move, and how many may be under way: more than the library OS asks for.
const DISK_BYTES_MAX: u64 = 4 << 20;
const DISK_REQUESTS_MAX: usize = 256;

/// Why a machine cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The guest's process cannot be started.
    #[error("cannot start the guest's process: {0}")]
    Process(#[from] io::Error),
    /// The guest's process says why not.
    #[error("{0}")]
    Refused(String),
}

/// A machine that runs x86-64 programs on the host's CPU.
pub struct NativeMachine {
    /// Its root image is here as long as it has not begun, and in its memory for good.
    setup: Setup,
    hardware: Hardware,
    /// Nothing has happened to it since its start.
    is_new: bool,
    process: Process,
    link: Link<UnixStream>,
    memory: Arc<File>,
    root: Root,
    steps: Icount,
    clock: Clock,
    /// Why it stands still.
    why: Stopped,
    is_amid: bool,
    /// How long runs have taken since its last step, and the most that this has ever been.
    computed: [Duration; 2],
    /// A run has begun and not ended, and how far it may go.
    is_busy: bool,
    until: Icount,
    /// What has come in since it stands still.
    inputs: Vec<Input>,
    outputs: VecDeque<Output>,
    /// What its disks have been asked for and have not answered, oldest first.
    asked: Vec<DiskRequest>,
    console_room: usize,
    /// The image of a machine that has not begun.
    initial: Option<InitialSnapshot>,
    frozen: Option<Box<Frozen>>,
    /// The guest's process keeps what an image needs, and there is none any more.
    thaws: bool,
    slices: Slices,
    cutting: Option<Cutting>,
    watchdog: Watchdog,
    /// What programs have said last on the console.
    said: VecDeque<u8>,
    /// How often the node has waited in vain since the last answer. `None`: whoever reads its trace may hold it up.
    silences: Option<u32>,
    /// What the library OS and its files take, and when its memory was looked at.
    system_bytes: u64,
    weighed: Instant,
}

fn confused() -> BuildError {
    io::Error::other("it answers something else").into()
}

impl NativeMachine {
    /// A machine with `setup`'s program loaded and no step taken.
    pub fn new(setup: Setup, model: CpuModel) -> Result<Self, BuildError> {
        let hardware = Hardware { ram_bytes: setup.memory_max, more: Vec::new() };
        Self::begin(setup, hardware, None, model)
    }

    pub(crate) fn begin(
        setup: Setup,
        mut hardware: Hardware,
        cpu: Option<Vec<u8>>,
        model: CpuModel,
    ) -> Result<Self, BuildError> {
        let memory = file::new()?;
        let root = (*setup.root).as_ref();
        memory.write_all_at(root, file::ROOT)?;
        let root_bytes = root.len() as u64;
        let ask =
            Ask::Begin { sheet: Box::new(MachineConfig::of(&setup, &hardware)), cpu, model, root_bytes };
        let (process, link, answer) = Process::start(&memory, &ask)?;
        let Answer::Began { cpu } = answer else { return Err(confused()) };
        hardware.more = cpu;
        let root = Root { bytes: root_bytes, sum: None };
        Ok(Self::of(setup, hardware, (process, link), (memory, root)))
    }

    /// The machine whose memory `memory` is, where that was copied.
    pub(crate) fn resume(standing: Standing, memory: File, root: Root) -> Result<Self, BuildError> {
        let (setup, hardware) = standing.sheet.parts(Arc::new([]));
        let ask = Ask::Resume { identity: standing.identity, root_bytes: root.bytes };
        let (process, link, answer) = Process::start(&memory, &ask)?;
        let Answer::Resumed { steps, clock, is_amid, room } = answer else { return Err(confused()) };
        let mut machine = Self::of(setup, hardware, (process, link), (memory, root));
        let (base_icount, base, rate) = clock;
        machine.clock = Clock { base_icount, base, rate };
        (machine.steps, machine.is_amid) = (steps, is_amid);
        (machine.is_new, machine.console_room) = (false, room as usize);
        for request in standing.asked {
            if !machine.may_ask(&request) {
                return Err(BuildError::Refused("the machine's snapshot asks for what no disk has".into()));
            }
            machine.asked.push(request);
        }
        Ok(machine)
    }

    fn of(
        setup: Setup,
        hardware: Hardware,
        (process, link): (Process, Link<UnixStream>),
        (memory, root): (File, Root),
    ) -> Self {
        Self {
            setup,
            hardware,
            is_new: true,
            process,
            link,
            memory: Arc::new(memory),
            root,
            steps: Icount(0),
            clock: Clock::default(),
            why: Stopped::Until,
            is_amid: false,
            computed: [Duration::ZERO; 2],
            is_busy: false,
            until: Icount(0),
            inputs: Vec::new(),
            outputs: VecDeque::new(),
            asked: Vec::new(),
            console_room: 0,
            initial: None,
            frozen: None,
            thaws: false,
            slices: Slices::default(),
            cutting: None,
            watchdog: Watchdog::default(),
            said: VecDeque::new(),
            silences: Some(0),
            system_bytes: u64::MAX,
            weighed: Instant::now(),
        }
    }

    /// Its network card: slot and address.
    #[must_use]
    pub fn card(&self) -> Option<(SlotId, [u8; 6])> {
        self.setup.net.map(|card| (card.slot, card.mac))
    }

    /// Writes system calls down on the standard error from now on, or no more.
    pub fn trace(&mut self, is_on: bool) {
        self.silences = (!is_on).then_some(0);
        if !matches!(self.ask(&Ask::Trace(is_on)), Answer::Done) {
            self.process.lose("it answers something else");
        }
    }

    /// What programs have asked for that is not there: what, which program, how often.
    pub fn missing(&mut self) -> Vec<pollux_libos::Missing> {
        match self.ask(&Ask::Missing) {
            Answer::Missing(missing) => missing,
            _ => self.process.lose("it answers something else"),
        }
    }

    /// How long a program has computed at most without a step, so that all others and all inputs waited.
    #[must_use]
    pub fn computed_at_most(&self) -> Duration {
        self.computed[1]
    }

    /// What programs have said last on the console.
    #[must_use]
    pub fn last_words(&self) -> String {
        let bytes: Vec<u8> = self.said.iter().copied().collect();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn send(&mut self, ask: &Ask) {
        if let Err(error) = self.link.send(ask) {
            self.process.lose(&error.to_string());
        }
    }

    /// Waits for the answer. `None`: there is none yet.
    fn receive(&mut self) -> Option<Answer> {
        let answer = match self.link.receive() {
            Ok(answer) => Some(answer),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => self.process.lose(&error.to_string()),
        };
        let is_silent = answer.is_none() && !self.process.is_stopped();
        self.silences = self.silences.map(|silences| if is_silent { silences + 1 } else { 0 });
        if self.silences > Some(SILENCES_MAX) {
            self.process.lose("its library OS has not answered for a minute");
        }
        answer
    }

    /// Whether its programs use more memory than it has. The root image and the library OS's own do not count.
    fn is_starved(&mut self) -> bool {
        if self.weighed.elapsed() < WEIGH_EVERY || self.why == Stopped::Halted {
            return false;
        }
        self.weighed = Instant::now();
        let used = self.memory.metadata().map_or(0, |file| file.blocks() * 512);
        // A snapshot that is being taken keeps what is overwritten, and what is unmapped.
        let bound =
            self.setup.memory_max.saturating_mul(if self.frozen.is_some() || self.thaws { 3 } else { 1 });
        used.saturating_sub(self.root.bytes).saturating_sub(self.system_bytes) > bound
    }

    /// Asks between two runs, and waits for the answer.
    fn ask(&mut self, ask: &Ask) -> Answer {
        while self.is_busy {
            self.end_run();
        }
        self.send(ask);
        loop {
            if let Some(answer) = self.receive() {
                return answer;
            }
        }
    }

    /// What has come in, for the guest's process, which then has to say anew why it would stand still.
    fn take_inputs(&mut self) -> Vec<Input> {
        if !self.inputs.is_empty() && self.why != Stopped::Halted {
            self.why = Stopped::Until;
        }
        std::mem::take(&mut self.inputs)
    }

    /// From now on it is more than its build sheet.
    fn has_begun(&mut self) {
        if std::mem::take(&mut self.is_new) {
            // Giving back hundreds of megabytes takes long, and a backup waits for this side's first word.
            let root = std::mem::replace(&mut self.setup.root, Arc::new([]));
            let _ = std::thread::Builder::new().name("root-image".into()).spawn(move || drop(root));
        }
    }

    /// Something is wrong with this process's own files.
    fn read<T>(&mut self, read: io::Result<T>) -> T {
        read.unwrap_or_else(|error| self.process.lose(&error.to_string()))
    }

    /// Whether a request is one that the library OS makes: a false one must not make this host hold or read too much.
    fn may_ask(&self, request: &DiskRequest) -> bool {
        let Some(volume) = self.setup.volumes.iter().find(|volume| volume.slot == request.slot) else {
            return false;
        };
        let (offset, len) = match &request.op {
            DiskOp::Read { offset, len } => (*offset, u64::from(*len)),
            DiskOp::Write { offset, data } => (*offset, data.len() as u64),
            DiskOp::Zero { offset, len, .. } => {
                return offset.checked_add(*len).is_some_and(|end| end <= volume.bytes);
            }
            DiskOp::Flush => (0, 0),
        };
        len <= DISK_BYTES_MAX
            && self.asked.len() < DISK_REQUESTS_MAX
            && offset.checked_add(len).is_some_and(|end| end <= volume.bytes)
    }

    /// Asks for a piece of a slice.
    fn cut(&mut self, ask: &Ask) -> Option<Input> {
        let (begun, before) = self.cutting.take().map_or((Instant::now(), 0), |cut| (cut.begun, cut.bytes));
        let Answer::Slice(piece) = self.ask(ask) else { self.process.lose("it answers something else") };
        let Some(piece) = piece else {
            self.slices.refused(self.computed[0]);
            return None;
        };
        let bytes = before + piece.len();
        if piece.len() as u64 > 2 * PIECE_BYTES || bytes as u64 > 2 * bytes_max(self.computed[0]) {
            self.process.lose("it has more to say than there is");
        }
        match piece.first().is_some_and(|mark| mark & ENDS != 0) {
            true => self.slices.taken(bytes, begun.elapsed()),
            false => self.cutting = Some(Cutting { begun, bytes, pauses: true }),
        }
        Some(Input::Console { console: SLICE, bytes: piece.into_vec() })
    }

    /// Why the machine would not go on if it were asked to.
    fn stands(&self, until: Icount) -> Option<Stop> {
        match self.why {
            Stopped::Halted => Some(Stop::Halted),
            _ if self.cutting.is_some() => Some(Stop::Until),
            _ if !self.inputs.is_empty() => None,
            Stopped::Until if until > self.steps => None,
            why => Some(why.into()),
        }
    }

    /// Waits for the end of a run that has begun.
    fn end_run(&mut self) {
        let begun = Instant::now();
        let answer = self.receive();
        self.computed[0] += begun.elapsed();
        self.is_busy = answer.is_none();
        let Some(answer) = answer else { return };
        let Answer::Ran { why, steps, is_amid, noted, system_bytes, computing, outputs, room } = answer
        else {
            self.process.lose("it answers something else");
        };
        if steps < self.steps || steps > self.until.max(self.steps) {
            self.process.lose("it has lost count");
        }
        if outputs.iter().any(|output| matches!(output, Output::Disk(request) if !self.may_ask(request))) {
            self.process.lose("it asks for what no disk has");
        }
        match is_amid && steps == self.steps {
            true => self.computed[1] = self.computed[1].max(self.computed[0]),
            false => self.computed[0] = Duration::ZERO,
        }
        (self.why, self.steps, self.is_amid) = (why, steps, is_amid);
        self.slices.look(computing.is_some(), self.computed[0], noted, Instant::now());
        if let Some(told) = self.watchdog.look(steps, computing, Instant::now()) {
            tracing::warn!("{told}");
        }
        // Files may take as much as the programs, mapped files as well, connections twice that; and a slice comes in.
        self.system_bytes =
            system_bytes.min(self.setup.memory_max.saturating_mul(4).saturating_add(4 * SLICE_BYTES));
        self.outputs.extend(outputs);
        self.console_room = room as usize;
    }
}

impl From<Stopped> for Stop {
    fn from(why: Stopped) -> Self {
        match why {
            Stopped::Until => Self::Until,
            Stopped::Idle(wake) => Self::Idle { wake },
            Stopped::Halted => Self::Halted,
        }
    }
}

impl Machine for NativeMachine {
    fn icount(&self) -> Icount {
        self.steps
    }

    fn time(&self) -> VirtTime {
        self.clock.at(self.steps)
    }

    fn run(&mut self, until: Icount) -> Stop {
        loop {
            if !self.outputs.is_empty() {
                return Stop::Output;
            }
            if !self.is_busy {
                if let Some(stop) = self.stands(until) {
                    return stop;
                }
                self.has_begun();
                let (thaws, notes) = (std::mem::take(&mut self.thaws), self.slices.notes());
                let inputs = self.take_inputs();
                self.until = until;
                self.send(&Ask::Run { inputs, until, thaws, notes });
            }
            self.end_run();
            // Also after a run that began earlier: if all runs are long, this is the node's only chance to let something in.
            if self.is_busy || self.outputs.is_empty() && self.inputs.is_empty() {
                return if self.is_busy { Stop::Until } else { self.why.into() };
            }
        }
    }

    fn apply(&mut self, input: &Input) {
        self.has_begun();
        match input {
            Input::Clock { time, rate } => self.clock = self.clock.adjusted(self.steps, *time, *rate),
            Input::Console { console: ConsoleId::Uart, bytes } => {
                self.console_room = self.console_room.saturating_sub(bytes.len());
            }
            Input::Console { console: SLICE, bytes } if *bytes == [STARVED] => {
                let mib = self.setup.memory_max >> 20;
                tracing::error!(
                    "out of memory: the programs use more than {mib} MiB, and are ended; give more with --memory"
                );
            }
            Input::Console { console: SLICE, bytes } => {
                let ends = bytes.first().is_some_and(|mark| mark & ENDS != 0);
                if ends {
                    (self.computed[0], self.watchdog) = (Duration::ZERO, Watchdog::default());
                    self.slices.entered();
                }
                // The guest's process has what it has said itself.
                if self.is_amid {
                    self.is_amid = !ends;
                    let mark = Input::Console { console: SLICE, bytes: vec![ENDS] };
                    return self.inputs.extend(ends.then_some(mark));
                }
                if !ends {
                    // All pieces would not fit into one message.
                    let inputs = self.take_inputs();
                    self.ask(&Ask::Take { inputs });
                }
            }
            Input::DiskDone { slot, request, .. } => {
                self.asked.retain(|asked| (asked.slot, asked.request) != (*slot, *request));
            }
            _ => {}
        }
        self.inputs.push(input.clone());
    }

    fn take_output(&mut self) -> Option<Output> {
        let output = self.outputs.pop_front();
        match &output {
            Some(Output::Disk(request)) => self.asked.push(request.clone()),
            Some(Output::Console { console: ConsoleId::Uart, bytes }) => {
                self.said.extend(bytes);
                let excess = self.said.len().saturating_sub(SAID_MAX);
                self.said.drain(..excess);
            }
            _ => {}
        }
        output
    }

    fn packet_room(&self, slot: SlotId) -> bool {
        self.setup.net.is_some_and(|card| card.slot == slot)
    }

    fn console_room(&self, console: ConsoleId) -> usize {
        match console {
            ConsoleId::Uart => self.console_room,
            DESK => DESK_ROOM,
            ConsoleId::Virtio(_) => 0,
        }
    }

    fn pending(&self) -> Vec<Output> {
        self.asked.iter().cloned().map(Output::Disk).collect()
    }

    fn is_amid(&self) -> bool {
        self.is_amid || self.is_busy
    }

    fn restarts(&self) -> u64 {
        0
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        Some(self)
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        Some(self)
    }
}

impl Preempt for NativeMachine {
    fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn interrupt(&mut self, rests: bool) -> Option<Input> {
        if let Some(cutting) = &mut self.cutting {
            return if std::mem::take(&mut cutting.pauses) { None } else { self.cut(&Ask::Piece) };
        }
        let starved = Input::Console { console: SLICE, bytes: vec![STARVED] };
        if self.inputs.last() == Some(&starved) {
            return None;
        }
        if !self.is_busy && self.is_starved() {
            return Some(starved);
        }
        if self.is_busy || !self.is_amid || !self.slices.is_due(self.computed[0], rests) {
            return None;
        }
        self.cut(&Ask::Slice { rests, bytes_max: bytes_max(self.computed[0]) })
    }
}

impl Replayable for NativeMachine {
    fn prepare_digest(&mut self, _pages_max: usize) -> bool {
        true
    }

    fn digest(&mut self) -> Digest {
        let inputs = self.take_inputs();
        match self.ask(&Ask::Digest { inputs }) {
            Answer::Digest(digest) => digest,
            _ => self.process.lose("it answers something else"),
        }
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        None
    }
}

impl Freeze for NativeMachine {
    fn freeze(&mut self) {
        self.thaw();
        if self.is_new {
            let config = MachineConfig::of(&self.setup, &self.hardware);
            self.initial = Some(InitialSnapshot::new(&config, self.setup.root.clone()));
            return;
        }
        let inputs = self.take_inputs();
        let Answer::Frozen { identity } = self.ask(&Ask::Freeze { inputs }) else {
            self.process.lose("it answers something else")
        };
        self.thaws = false;
        let sheet = MachineConfig::of(&self.setup, &self.hardware);
        let standing = Standing { sheet, identity, asked: self.asked.clone() };
        let frozen = self.read(Frozen::new(&self.memory, &standing, &self.root));
        self.frozen = Some(Box::new(frozen));
    }

    fn measure_frozen(&mut self, pages_max: usize) -> Option<u64> {
        match &mut self.frozen {
            Some(frozen) => {
                let measured = frozen.measure(pages_max);
                if matches!(measured, Ok(Some(_))) && self.root.sum.is_none() {
                    self.root = frozen.root();
                }
                self.read(measured)
            }
            None => self.initial.as_ref().map(|initial| initial.bytes),
        }
    }

    fn read_frozen(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool {
        match &mut self.frozen {
            Some(frozen) => {
                let read = frozen.read(pages_max, out);
                self.read(read)
            }
            None => self.initial.as_mut().is_some_and(|initial| initial.read(pages_max, out)),
        }
    }

    fn thaw(&mut self) {
        self.initial = None;
        self.thaws |= self.frozen.take().is_some();
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        None
    }
}

impl Restore for NativeMachine {
    const KIND: &'static str = "x86-64-native";
    type Builder = Builder;

    fn builder(_memory: Box<dyn MemorySource>) -> Builder {
        Builder::new()
    }

    fn parts(&self) -> Parts {
        Parts { harts: 1, memory_bytes: self.hardware.ram_bytes, disks: disks(&self.setup) }
    }
}
