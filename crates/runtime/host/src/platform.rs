//! What differs between operating systems: names of user and host, and limits.

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

#[cfg(unix)]
mod unix {

    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    pub(crate) fn read_user_name() -> String {
        let user = ["SUDO_USER", "USER"].into_iter().find_map(|name| std::env::var(name).ok());
        user.unwrap_or_else(|| format!("uid{}", rustix::process::getuid().as_raw()))
    }

    pub(crate) fn read_host_name() -> String {
        rustix::system::uname().nodename().to_string_lossy().into_owned()
    }

    /// Raises the limit of open files as far as needed and allowed. Returns the limit, if any.
    pub(crate) fn raise_open_files(needed: u64) -> Option<u64> {
        let limit = getrlimit(Resource::Nofile);
        if limit.current.is_some_and(|current| current < needed) {
            let current = Some(limit.maximum.unwrap_or(needed).min(needed));
            // A failure is ignored, because the limit is read again below.
            let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
        }
        getrlimit(Resource::Nofile).current
    }
}

#[cfg(windows)]
mod windows {

    pub(crate) fn read_user_name() -> String {
        std::env::var("USERNAME").unwrap_or_else(|_| "unknown".to_owned())
    }

    pub(crate) fn read_host_name() -> String {
        std::env::var("COMPUTERNAME").unwrap_or_else(|_| "unknown".to_owned())
    }

    pub(crate) fn raise_open_files(_: u64) -> Option<u64> {
        None
    }
}
