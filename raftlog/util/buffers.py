"""Allocates uninitialised buffers for data that is about to be read from a socket or a file."""

import ctypes

_allocate = ctypes.pythonapi.PyByteArray_FromStringAndSize
_allocate.argtypes = (ctypes.c_void_p, ctypes.c_ssize_t)
_allocate.restype = ctypes.py_object


def uninitialized_buffer(size: int) -> bytearray:
    """Return an uninitialised buffer of ``size`` bytes.

    ``bytearray(size)`` would zero the memory, which takes about as long as copying the incoming data.
    """
    buffer: bytearray = _allocate(None, size)
    return buffer
