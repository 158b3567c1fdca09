"""The calls of the Windows API that the standard library lacks. Only `system` imports this module."""

import ctypes
import errno
import sys
from ctypes import byref, c_void_p, wintypes
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

if sys.platform == "win32":
    import msvcrt
    from ctypes import WinError, get_last_error

    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _security = ctypes.WinDLL("advapi32", use_last_error=True)
elif TYPE_CHECKING:  # so that the module also type-checks on other systems
    msvcrt = WinError = get_last_error = _kernel = _security = cast(Any, None)

TOKEN_USER = 1
TOKEN_OWNER = 4  # the owner of new files: in an elevated process, the administrators

_CURRENT_PROCESS = c_void_p(-1)
_TOKEN_QUERY = 8
_LOCKFILE_FAIL_IMMEDIATELY = 1
_LOCKFILE_EXCLUSIVE_LOCK = 2
_ERROR_LOCK_VIOLATION = 33
_OVERLAPPED_BYTES = 32
_SDDL_REVISION = 1
_SE_FILE_OBJECT = 1
_OWNER_AND_DACL = 0x5
_PROTECTED_DACL = wintypes.DWORD(0x80000004)  # an access list that inherits nothing
_BUFFER_BYTES = 2**17  # an access list has at most 64 KiB


def lock(descriptor: int, *, is_shared: bool, waits: bool) -> None:
    """Lock a file's first byte. Neither `msvcrt.locking` nor `filelock.FileLock` has shared locks."""
    flags = 0 if is_shared else _LOCKFILE_EXCLUSIVE_LOCK
    if not waits:
        flags |= _LOCKFILE_FAIL_IMMEDIATELY
    handle = c_void_p(msvcrt.get_osfhandle(descriptor))
    succeeded = _kernel.LockFileEx(handle, flags, 0, 1, 0, ctypes.create_string_buffer(_OVERLAPPED_BYTES))
    if not succeeded and get_last_error() == _ERROR_LOCK_VIOLATION:
        raise BlockingIOError(errno.EAGAIN, "the file is locked")
    _check(succeeded)


def physical_memory() -> int:
    """Return the machine's memory in bytes."""
    status = (ctypes.c_uint64 * 8)(64)  # MEMORYSTATUSEX: its own size, the total memory, and six more figures
    _check(_kernel.GlobalMemoryStatusEx(status))
    return int(status[1])


def set_ctrl_c(*, is_ignored: bool) -> None:
    """Set whether this process ignores Ctrl-C. New child processes inherit the setting."""
    _kernel.SetConsoleCtrlHandler(None, is_ignored)


@cache
def read_sid(kind: int) -> str:
    """Return this process's security identifier of the kind `TOKEN_USER` or `TOKEN_OWNER`."""
    token = wintypes.HANDLE()
    _check(_security.OpenProcessToken(_CURRENT_PROCESS, _TOKEN_QUERY, byref(token)))
    buffer = ctypes.create_string_buffer(_BUFFER_BYTES)
    try:
        _check(_security.GetTokenInformation(token, kind, buffer, len(buffer), byref(wintypes.DWORD())))
    finally:
        _kernel.CloseHandle(token)
    text = wintypes.LPWSTR()
    _check(_security.ConvertSidToStringSidW(c_void_p.from_buffer(buffer), byref(text)))
    return _take_text(text)


def read_security(path: Path) -> str:
    """Return a file's owner and access list, in the Security Descriptor Definition Language (SDDL)."""
    buffer = ctypes.create_string_buffer(_BUFFER_BYTES)
    _check(_security.GetFileSecurityW(str(path), _OWNER_AND_DACL, buffer, len(buffer), byref(wintypes.DWORD())))
    text = wintypes.LPWSTR()
    convert = _security.ConvertSecurityDescriptorToStringSecurityDescriptorW
    _check(convert(buffer, _SDDL_REVISION, _OWNER_AND_DACL, byref(text), None))
    return _take_text(text)


def write_access_list(path: Path, sddl: str) -> None:
    """Replace the access list of a file, or of a folder and all files that inherit from it."""
    descriptor = c_void_p()
    convert = _security.ConvertStringSecurityDescriptorToSecurityDescriptorW
    _check(convert(sddl, _SDDL_REVISION, byref(descriptor), None))
    try:
        entries = c_void_p()
        unused = wintypes.BOOL()
        _check(_security.GetSecurityDescriptorDacl(descriptor, byref(unused), byref(entries), byref(unused)))
        code = _security.SetNamedSecurityInfoW(str(path), _SE_FILE_OBJECT, _PROTECTED_DACL, None, None, entries, None)
        if code:
            raise WinError(code)
        # Wine has added the parent's entries. This call sets exactly the list, but does not reach a folder's files.
        _check(_security.SetFileSecurityW(str(path), _PROTECTED_DACL, descriptor))
    finally:
        _kernel.LocalFree(descriptor)


def _take_text(text: wintypes.LPWSTR) -> str:
    """Return a string that Windows has allocated, and free it."""
    value = text.value or ""
    _kernel.LocalFree(text)
    return value


def _check(succeeded: int) -> None:
    if not succeeded:
        raise WinError(get_last_error())
