/* The one function of bcryptprimitives.dll that Rust's standard library calls. Wine 8 does not have it. */

#include <windows.h>
#include <ntsecapi.h>

__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE bytes, SIZE_T length)
{
    return length <= MAXDWORD && RtlGenRandom(bytes, (ULONG)length);
}
