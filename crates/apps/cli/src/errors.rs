//! Converts every error to the form that users see: a code, `cannot VERB OBJECT: cause`, and a hint.

use crate::colour::{self, Stream};
use clap::error::ContextKind;
use pollux_api::{Error, ErrorCode};
use pollux_replica::{ErrorExt, hint_of};

/// Converts the error of a command. If the message states only a cause, it is prefixed with `cannot {action}`.
pub fn from_command(error: &anyhow::Error, action: &str) -> Error {
    let mut result = flatten(error.as_ref());
    if result.code == ErrorCode::Failed {
        result.code = error.chain().find_map(pollux_replica::error_code).unwrap_or(ErrorCode::Failed);
    }
    if !result.message.starts_with("cannot ") {
        result.message = format!("cannot {action}: {}", result.message);
    }
    result.hint = result.hint.or_else(|| default_hint(result.code).map(Into::into));
    result
}

/// Extends [`ErrorExt::from_chain`] to the crates on which `pollux-replica` does not depend.
pub fn flatten(error: &(dyn std::error::Error + 'static)) -> Error {
    let mut result = Error::from_chain(error);
    let mut chain = std::iter::successors(Some(error), |error| error.source());
    if let Some(hint) = chain.find_map(hint_of::<pollux_registry::RegistryError>) {
        result.hint = Some(hint);
    }
    result
}

fn default_hint(code: ErrorCode) -> Option<&'static str> {
    match code {
        ErrorCode::PermissionDenied => Some("check the owner and mode of the path, or run as another user"),
        ErrorCode::AddressInUse => Some("choose another port, or stop the process that `ss -lntup` shows for it"),
        ErrorCode::NoSpace => Some("free some disk space, and try again"),
        _ => None,
    }
}

/// Converts an error of the argument parser. clap renders the cause, its tips and the usage as separate paragraphs.
pub fn from_usage(error: &clap::Error) -> Error {
    let text = error.render().to_string();
    let cause = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
    let cause = cause.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    let tip = text.lines().find_map(|line| line.trim().strip_prefix("tip: "));
    // For an unknown flag, clap suggests passing it as a value after `--`, which is rarely what the user meant.
    let tip = tip.filter(|tip| !tip.starts_with("to pass"));
    // clap suggests only similar spellings.
    let correction = correct_command(error);
    let tip = crate::docker_commands::equivalent(error).or(correction.as_deref()).or(tip);
    Error::new(ErrorCode::InvalidArgument, format!("cannot parse the command line: {cause}"))
        .hint(tip.unwrap_or("add --help to see the usage and an example"))
}

/// Returns the subcommands that precede the cause of `error`, such as `["image"]`. Empty for an error in a value.
pub fn command_path(error: &clap::Error) -> Vec<String> {
    // Such as `Usage: pollux image [OPTIONS] <COMMAND>`.
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    usage.split_whitespace().skip(2).take_while(|word| !word.starts_with(['[', '<', '-'])).map(String::from).collect()
}

/// Suggests the commands that differ from an unknown one by one letter, or by the order of two. clap's measure of
/// similarity misses these in short names.
fn correct_command(error: &clap::Error) -> Option<String> {
    let unknown = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let path = command_path(error);
    let root = crate::command();
    let parent = path.iter().try_fold(&root, |parent, name| parent.find_subcommand(name))?;
    let prefix = String::from_iter(path.iter().map(|name| format!("{name} ")));
    let visible = parent.get_subcommands().filter(|command| !command.is_hide_set()).map(clap::Command::get_name);
    let similar = visible.filter(|name| strsim::osa_distance(name, &unknown) == 1);
    let commands = Vec::from_iter(similar.map(|name| format!("`pollux {prefix}{name}`")));
    (!commands.is_empty()).then(|| format!("did you mean {}?", commands.join(" or ")))
}

/// An error for arguments that parse, but are invalid or conflict.
pub fn invalid_argument(message: impl Into<String>, hint: &str) -> Error {
    Error::new(ErrorCode::InvalidArgument, message).hint(hint)
}

/// The text for standard error.
pub fn render(error: &Error, json: bool) -> String {
    if json {
        return serde_json::json!({ "error": error }).to_string();
    }
    let line = format!("{}: {error}", Stream::Stderr.paint(colour::ERROR, format_args!("error[{}]", error.code)));
    match &error.hint {
        Some(hint) => format!("{line}\n{}: {hint}", Stream::Stderr.paint(colour::HINT, "hint")),
        None => line,
    }
}

/// The line that shows a hint on standard output.
pub fn hint_line(hint: &str) -> String {
    format!("{}: {hint}", Stream::Stdout.paint(colour::HINT, "hint"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind;

    #[test]
    fn plain_io_error_gets_action_code_and_hint() {
        let error = from_command(&std::io::Error::from(ErrorKind::StorageFull).into(), "build the image");
        let text =
            "error[no-space]: cannot build the image: no storage space\nhint: free some disk space, and try again";
        assert_eq!(anstream::adapter::strip_str(&render(&error, false)).to_string(), text);
    }

    #[test]
    fn command_with_one_typing_error_is_suggested() {
        for (args, expected) in
            [("rnu", "run"), ("lgos db", "logs"), ("volume sl", "volume ls"), ("--json sotp", "stop")]
        {
            let error = crate::command().try_get_matches_from(format!("pollux {args}").split(' ')).unwrap_err();
            assert_eq!(from_usage(&error).hint, Some(format!("did you mean `pollux {expected}`?")));
        }
    }
}
