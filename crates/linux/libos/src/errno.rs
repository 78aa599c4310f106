//! Linux error numbers.
//!
//! Only the values in use are defined. Source: `asm-generic/errno-base.h` and `errno.h`.

/// A Linux error number. Syscalls return its negation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Errno(pub u16);

macro_rules! errnos {
    ($($name:ident $number:literal,)*) => {
        #[allow(missing_docs)]
        impl Errno {
            $(pub const $name: Self = Self($number);)*

            /// Returns the symbolic name, such as `ENOENT`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self.0 {
                    $($number => stringify!($name),)*
                    _ => "?",
                }
            }
        }
    };
}

errnos! {
    EPERM 1, ENOENT 2, ESRCH 3, EINTR 4, EIO 5, ENXIO 6, E2BIG 7, ENOEXEC 8, EBADF 9, ECHILD 10, EAGAIN 11, ENOMEM 12,
    EACCES 13, EFAULT 14, EBUSY 16, EEXIST 17, EXDEV 18, ENODEV 19, ENOTDIR 20, EISDIR 21, EINVAL 22, ENFILE 23,
    EMFILE 24, ENOTTY 25, ETXTBSY 26, EFBIG 27, ENOSPC 28, ESPIPE 29, EROFS 30, EMLINK 31, EPIPE 32, EDOM 33, ERANGE 34,
    EDEADLK 35, ENAMETOOLONG 36, ENOSYS 38, ENOTEMPTY 39, ELOOP 40, EIDRM 43, ENODATA 61, EPROTO 71, EOVERFLOW 75, ENOTSOCK 88,
    EDESTADDRREQ 89, EMSGSIZE 90, EPROTOTYPE 91, ENOPROTOOPT 92, EPROTONOSUPPORT 93, ESOCKTNOSUPPORT 94, EOPNOTSUPP 95,
    EAFNOSUPPORT 97, EADDRINUSE 98, EADDRNOTAVAIL 99, ENETUNREACH 101, ECONNABORTED 103, ECONNRESET 104, ENOBUFS 105,
    EISCONN 106, ENOTCONN 107, ETIMEDOUT 110, ECONNREFUSED 111, EHOSTUNREACH 113, EALREADY 114, EINPROGRESS 115,
}
