//! `pollux observe read`: the values at addresses and symbols of a process, without a copy of the workload.
//!
//! Names are resolved first. All values, and the pointers that lead to them, are then read at one instant.

use crate::guest::no_process;
use crate::native_guest::LibraryOs;
use crate::views::sanitize;
use anyhow::{Context, Result, ensure};
use pollux_api::{Error, ErrorCode, ReadRequest, ReadResponse, ReadValue};
use pollux_observer::expression::{Base, Expression, Value};
use pollux_observer::{Kernel, Record, dynamic_symbols};
use pollux_view::{Mapping, MemoryPart, MemoryRead, Query};
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{self, Write};

const MAX_TEXT_BYTES: usize = 256;

/// The processes of a guest of any kind. The methods that take a process ID fail with [`no_process`].
pub(crate) trait Memory {
    fn find_process(&mut self, name: &str) -> Result<Option<u32>>;
    fn mappings(&mut self, pid: u32) -> Result<Vec<Mapping>>;
    /// Returns the icount, and the result of each read.
    fn read(&mut self, pid: u32, reads: Vec<MemoryRead>) -> Result<(u64, Vec<MemoryPart>)>;
    /// Searches the mapped files for a symbol that they do not export.
    fn find_local_symbol(&mut self, pid: u32, name: &str) -> Result<Option<u64>>;
}

pub(crate) struct NativeMemory<'a, L>(pub &'a mut L);

impl<L: LibraryOs> Memory for NativeMemory<'_, L> {
    fn find_process(&mut self, name: &str) -> Result<Option<u32>> {
        self.0.request(&Query::FindProcess { name: name.into() })
    }

    fn mappings(&mut self, pid: u32) -> Result<Vec<Mapping>> {
        Ok(self.0.request(&Query::Mappings { pid })?.ok_or_else(|| no_process(pid))?)
    }

    fn read(&mut self, pid: u32, reads: Vec<MemoryRead>) -> Result<(u64, Vec<MemoryPart>)> {
        Ok(self.0.request(&Query::Read { pid, reads })?.ok_or_else(|| no_process(pid))?)
    }

    fn find_local_symbol(&mut self, pid: u32, name: &str) -> Result<Option<u64>> {
        Ok(self.0.mapped_files(pid)?.find_symbol(name))
    }
}

pub(crate) struct KernelMemory<'k> {
    kernel: &'k Kernel<'k>,
    /// The last process that was used. Finding one walks the list of all.
    process: Option<(u32, Record<'k>)>,
}

impl<'k> KernelMemory<'k> {
    pub(crate) fn new(kernel: &'k Kernel<'k>) -> Self {
        Self { kernel, process: None }
    }

    fn task(&mut self, pid: u32) -> Result<&Record<'k>> {
        let known = self.process.take().filter(|(known, _)| *known == pid).map(|(_, task)| task);
        let task = known.or_else(|| self.kernel.thread_group_leader(pid)).ok_or_else(|| no_process(pid))?;
        Ok(&self.process.insert((pid, task)).1)
    }
}

impl Memory for KernelMemory<'_> {
    fn find_process(&mut self, name: &str) -> Result<Option<u32>> {
        Ok(self.kernel.find_process(name))
    }

    fn mappings(&mut self, pid: u32) -> Result<Vec<Mapping>> {
        Ok(self.kernel.mappings(self.task(pid)?))
    }

    fn read(&mut self, pid: u32, reads: Vec<MemoryRead>) -> Result<(u64, Vec<MemoryPart>)> {
        let kernel = self.kernel;
        let task = self.task(pid)?;
        let parts = reads.iter().map(|read| read.perform(|address, len| kernel.read_process(task, address, len)));
        Ok((kernel.icount().0, parts.collect()))
    }

    /// Those symbols are on the guest's disk, and not in its memory.
    fn find_local_symbol(&mut self, _: u32, _: &str) -> Result<Option<u64>> {
        Ok(None)
    }
}

/// Returns the expressions of a request, or an `InvalidArgument`.
pub(crate) fn parse(request: &ReadRequest) -> Result<Vec<Expression>, Error> {
    let invalid = |message: String| Error::new(ErrorCode::InvalidArgument, message);
    if !(1..=MemoryRead::MAX_READS).contains(&request.values.len()) {
        return Err(invalid(format!("cannot read the values: a request has 1 to {}", MemoryRead::MAX_READS)));
    }
    if request.values.iter().chain([&request.process]).any(|text| text.len() > MAX_TEXT_BYTES) {
        return Err(invalid(format!("cannot read the values: a text has more than {MAX_TEXT_BYTES} bytes")));
    }
    let hint =
        "write ADDRESS or SYMBOL, optionally with +OFFSET and :TYPE; brackets follow a pointer, as in [list+8]+16:u32";
    let parse_one =
        |text: &String| text.parse().map_err(|cause| invalid(format!("cannot read {text:?}: {cause}")).hint(hint));
    request.values.iter().map(parse_one).collect()
}

/// Returns the address of a symbol, or of the first byte of a mapped file. The program comes before its libraries.
fn resolve(memory: &mut dyn Memory, pid: u32, mappings: &[Mapping], name: &str) -> Result<Option<u64>> {
    let mut files =
        Vec::from_iter(mappings.iter().filter(|mapping| mapping.offset == 0 && mapping.name.starts_with('/')));
    if let Some(file) = files.iter().find(|file| file.name == name || file.name.rsplit('/').next() == Some(name)) {
        return Ok(Some(file.start));
    }
    files.sort_by_key(|file| file.name.contains(".so"));
    for file in files {
        // A session that has failed also fails the read of the values.
        let mut read_bytes = |address, len| {
            let part = memory.read(pid, vec![MemoryRead::at(address, len)]).ok().and_then(|(_, mut parts)| parts.pop());
            part.unwrap_or_default().bytes.into_vec()
        };
        if let Some(address) = dynamic_symbols::find(&mut read_bytes, file.start, name) {
            return Ok(Some(address));
        }
    }
    memory.find_local_symbol(pid, name)
}

fn to_json(value: Value) -> serde_json::Value {
    match value {
        Value::Unsigned(number) => json!(number),
        Value::Signed(number) => json!(number),
        Value::Float(number) if number.is_finite() => json!(number),
        // JSON has no such numbers.
        Value::Float(number) => json!(number.to_string()),
        Value::String(text) => json!(text),
        Value::Bytes(bytes) => json!(String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")))),
    }
}

fn decode(text: &str, expression: &Expression, part: &MemoryPart) -> ReadValue {
    let value = expression.value_type.decode(&part.bytes).map(to_json);
    let end = part.address.wrapping_add(part.bytes.len() as u64);
    let error = value.is_none().then(|| format!("the memory at {end:#x} is not readable"));
    ReadValue { expression: text.into(), address: value.as_ref().map(|_| part.address), value, error }
}

/// Serves a request. `age_ms` is the age of the guest's state.
pub(crate) fn read(memory: &mut dyn Memory, request: &ReadRequest, age_ms: Option<u64>) -> Result<ReadResponse> {
    let expressions = parse(request)?;
    let pid = match request.process.parse() {
        Ok(pid) => pid,
        Err(_) => memory.find_process(&request.process)?.ok_or_else(|| no_process(&request.process))?,
    };
    let has_names = expressions.iter().any(|expression| matches!(expression.base, Base::Name(_)));
    let mappings = if has_names { memory.mappings(pid)? } else { Vec::new() };
    let mut names = BTreeMap::new();
    let mut bases = Vec::new();
    for expression in &expressions {
        bases.push(match &expression.base {
            Base::Address(address) => Ok(*address),
            Base::Name(name) => {
                if !names.contains_key(name) {
                    names.insert(name, resolve(memory, pid, &mappings, name)?);
                }
                names[name].ok_or_else(|| format!("the process has no symbol or mapped file {name}"))
            }
        });
    }
    let to_read = |(expression, base): (&Expression, &Result<u64, String>)| {
        base.as_ref().map(|address| expression.to_read(*address)).unwrap_or_default()
    };
    let (icount, parts) = memory.read(pid, expressions.iter().zip(&bases).map(to_read).collect())?;
    ensure!(parts.len() == expressions.len(), "cannot read the values: the response of the library OS is damaged");
    let mut values = Vec::new();
    for (index, text) in request.values.iter().enumerate() {
        values.push(match &bases[index] {
            Ok(_) => decode(text, &expressions[index], &parts[index]),
            Err(cause) => {
                ReadValue { expression: text.clone(), address: None, value: None, error: Some(cause.clone()) }
            }
        });
    }
    Ok(ReadResponse { pid, icount, age_ms, values })
}

/// Writes the values, and then fails if one could not be read.
pub(crate) fn write(response: &ReadResponse, json: bool, out: &mut impl Write) -> Result<()> {
    let mut write_values = || -> io::Result<()> {
        if json {
            writeln!(out, "{}", json!(response))?;
        } else {
            for ReadValue { expression, value, .. } in &response.values {
                if let Some(value) = value {
                    writeln!(out, "{expression} = {}", sanitize(&value.to_string()))?;
                }
            }
        }
        out.flush()
    };
    write_values().context("cannot write the output")?;
    let describe = |value: &ReadValue| Some(format!("{}: {}", value.expression, value.error.as_ref()?));
    let failures = Vec::from_iter(response.values.iter().filter_map(describe));
    let error = Error::new(ErrorCode::Failed, format!("cannot read {}", failures.join("; ")));
    ensure!(
        failures.is_empty(),
        error.hint(
            "`nm -D FILE` lists symbols, and `pollux observe NAME maps PID` the files and addresses of a process"
        )
    );
    Ok(())
}
