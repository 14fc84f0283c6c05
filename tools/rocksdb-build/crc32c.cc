// Replaces RocksDB's util/crc32c.cc, which uses the CPU's CRC32C instructions only if the compiler
// flags require them of every CPU. This version checks for them at run time.

#include "util/crc32c.h"

#if defined(__x86_64__) && !defined(__SSE4_2__)
#include <cpuid.h>
#define CRC32C_DETECTED_AT_RUN_TIME

static bool HasCrc32cInstruction() {
  unsigned eax, ebx, ecx, edx;
  return __get_cpuid(1, &eax, &ebx, &ecx, &edx) && (ecx & bit_SSE4_2);
}

static uint64_t Crc32cInstruction(uint64_t crc, uint64_t word) {
  __asm__("crc32q %1, %0" : "+r"(crc) : "r"(word));
  return crc;
}
#elif defined(__aarch64__) && defined(__linux__) && !defined(__ARM_FEATURE_CRC32)
#include <sys/auxv.h>
#define CRC32C_DETECTED_AT_RUN_TIME

static bool HasCrc32cInstruction() { return getauxval(AT_HWCAP) & HWCAP_CRC32; }

static uint64_t Crc32cInstruction(uint64_t crc, uint64_t word) {
  __asm__(".arch_extension crc\n\tcrc32cx %w0, %w0, %x1" : "+r"(crc) : "r"(word));
  return crc;
}
#endif

#ifdef CRC32C_DETECTED_AT_RUN_TIME
#define Extend PortableExtend
#define IsFastCrc32Supported PortableIsFastCrc32Supported
#include "util/crc32c.cc"
#undef Extend
#undef IsFastCrc32Supported

namespace ROCKSDB_NAMESPACE::crc32c {

uint32_t Extend(uint32_t crc, const char* data, size_t size) {
  static const bool has_instruction = HasCrc32cInstruction();
  if (has_instruction) {
    uint64_t state = ~crc;
    for (; size >= 8; data += 8, size -= 8) {
      state = Crc32cInstruction(state, DecodeFixed64(data));
    }
    crc = ~static_cast<uint32_t>(state);
  }
  return PortableExtend(crc, data, size);
}

// RocksDB writes this to its LOG file at startup.
std::string IsFastCrc32Supported() {
  return HasCrc32cInstruction() ? "Supported" : "Not supported";
}

}  // namespace ROCKSDB_NAMESPACE::crc32c
#else
#include "util/crc32c.cc"
#endif
