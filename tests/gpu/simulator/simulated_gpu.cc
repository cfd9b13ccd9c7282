// TensorFlow devices of type "GPU" that compute on the CPU. See simulated_gpu.py.
#include <dlfcn.h>
#include <link.h>

#include <algorithm>
#include <cstring>
#include <map>
#include <mutex>
#include <unordered_map>

#include "tensorflow/core/common_runtime/copy_tensor.h"
#include "tensorflow/core/common_runtime/threadpool_device.h"
#include "tensorflow/core/framework/kernel_def.pb.h"
#include "tensorflow/core/framework/op_kernel.h"
#include "tensorflow/core/public/session_options.h"

namespace tensorflow {
void* GlobalKernelRegistry();
}

namespace {
using namespace tensorflow;
using Guard = std::lock_guard<std::mutex>;

std::mutex lock;
std::string& events = *new std::string;
bool records = false;
int gpu_count = 0;

void Record(const char* kind, size_t bytes, absl::string_view what) {
  Guard guard(lock);
  if (records) absl::StrAppend(&events, kind, "\t", bytes, "\t", what, "\n");
}

// Ordinary memory whose addresses are remembered.
struct DeviceMemory : Allocator {
  std::map<const char*, size_t> blocks;
  size_t used = 0, peak = 0;

  std::string Name() override { return "simulated_gpu"; }
  void* AllocateRaw(size_t, size_t bytes) override {
    char* start = static_cast<char*>(aligned_alloc(256, bytes / 256 * 256 + 256));
    Guard guard(lock);
    peak = std::max(peak, used += blocks[start] = bytes);
    return start;
  }
  void DeallocateRaw(void* start) override {
    Guard guard(lock);
    if (auto block = blocks.extract(static_cast<char*>(start))) used -= block.mapped();
    free(start);
  }
  bool Holds(const Tensor& tensor) {
    const char* address = static_cast<char*>(tensor.data());
    Guard guard(lock);
    auto block = blocks.upper_bound(address);
    return block != blocks.begin() && (--block, address < block->first + block->second);
  }
  std::optional<AllocatorStats> GetStats() override {
    Guard guard(lock);
    AllocatorStats stats;
    stats.bytes_in_use = used, stats.peak_bytes_in_use = peak;
    return stats;
  }
  bool ClearStats() override {
    Guard guard(lock);
    peak = used;
    return true;
  }
};

struct Copier : DeviceContext {
  static void Copy(const Tensor* from, Tensor* to, const StatusCallback& done) {
    if (!DataTypeCanUseMemcpy(from->dtype())) return done(absl::InternalError("not copyable to or from a GPU"));
    if (from->TotalBytes()) memcpy(to->data(), from->data(), from->TotalBytes());
    done(absl::OkStatus());
  }
  void CopyCPUTensorToDevice(const Tensor* from, Device*, Tensor* to, StatusCallback done, bool) const override {
    Record("to_gpu", from->TotalBytes(), DataTypeString(from->dtype()));
    Copy(from, to, done);
  }
  void CopyDeviceTensorToCPU(const Tensor* from, absl::string_view edge, Device*, Tensor* to,
                             StatusCallback done) override {
    Record("to_host", from->TotalBytes(), absl::StrCat(DataTypeString(from->dtype()), " ", edge));
    Copy(from, to, done);
  }
  void CopyTensorInSameDevice(const Tensor* from, Device*, Tensor* to, StatusCallback done) const override {
    Copy(from, to, done);
  }
  absl::Status ThenExecute(Device*, stream_executor::Stream*, std::function<void()> function) override {
    function();
    return absl::OkStatus();
  }
};

// The machine code in which XLA chooses its compiler.
const char *xla_begin, *xla_end;

struct Gpu : ThreadPoolDevice {
  AcceleratorDeviceInfo info;
  DeviceMemory& memory = *new DeviceMemory;  // Tensors may outlive their device.

  Gpu(const SessionOptions& options, const std::string& name)
      : ThreadPoolDevice(options, name, Bytes(1LL << 34), DeviceLocality(), cpu_allocator()) {
    const_cast<DeviceAttributes&>(attributes()).set_device_type("GPU");
    info.default_context = new Copier;
    set_tensorflow_accelerator_device_info(&info);
  }
  const std::string& device_type() const override {
    static const std::string& cpu = *new std::string("CPU");
    const char* caller = static_cast<char*>(__builtin_return_address(0));
    return xla_begin <= caller && caller < xla_end ? cpu : attributes().device_type();
  }
  Allocator* GetAllocator(AllocatorAttributes where) override { return where.on_host() ? cpu_allocator() : &memory; }
  absl::Status TryGetDeviceContext(DeviceContext** context) override {
    (*context = info.default_context)->Ref();
    return absl::OkStatus();
  }
  absl::Status MakeTensorFromProto(const TensorProto& proto, AllocatorAttributes where, Tensor* tensor) override {
    if (!DataTypeCanUseMemcpy(proto.dtype())) where.set_on_host(true);
    return tensor->FromProto(GetAllocator(where), proto) ? absl::OkStatus() : absl::InternalError("bad constant");
  }
  // A real GPU crashes if a kernel gets an address in the other kind of memory.
  void Observe(OpKernel* kernel, OpKernelContext* context) {
    if (!records) return;
    std::string what = absl::StrCat(kernel->type_string(), " ", kernel->name());
    bool is_xla = strstr(typeid(*kernel).name(), "Xla");
    Record(is_xla ? "xla" : "kernel", 0, what);
    if (kernel->type_string() == "CollectiveReduceV2")  // Input 3 is the instance key.
      Record("collective", context->input(0).TotalBytes(),
             absl::StrCat(name(), " ", context->input(3).flat<int32_t>()(0)));
    for (int i = 0; i < context->num_inputs(); ++i) {
      if (!context->has_input(i) || context->input_is_ref(i)) continue;
      const Tensor& input = context->input(i);
      if (!DataTypeCanUseMemcpy(input.dtype()) || !input.TotalBytes()) continue;
      bool wants_host = kernel->input_memory_types()[i] == HOST_MEMORY;
      if (memory.Holds(input) == wants_host)
        Record(wants_host ? "not_on_host" : "not_on_gpu", input.TotalBytes(),
               absl::StrCat(what, " input ", i, " ", DataTypeString(input.dtype())));
    }
  }
  void Compute(OpKernel* kernel, OpKernelContext* context) override {
    Observe(kernel, context);
    kernel->Compute(context);
  }
  void ComputeAsync(AsyncOpKernel* kernel, OpKernelContext* context, AsyncOpKernel::DoneCallback done) override {
    Observe(kernel, context);
    kernel->ComputeAsync(context, std::move(done));
  }
};

struct GpuFactory : DeviceFactory {
  absl::Status ListPhysicalDevices(std::vector<std::string>* names) override {
    for (int i = 0; i < gpu_count; ++i) names->push_back(absl::StrCat("/physical_device:GPU:", i));
    return absl::OkStatus();
  }
  absl::Status CreateDevices(const SessionOptions& options, const std::string& prefix,
                             std::vector<std::unique_ptr<Device>>* devices) override {
    int visible = gpu_count;
    for (const auto& count : options.config.device_count())
      if (count.first == "GPU") visible = std::min(visible, count.second);
    for (int i = 0; i < visible; ++i)
      devices->push_back(std::make_unique<Gpu>(options, absl::StrCat(prefix, "/device:GPU:", i)));
    return absl::OkStatus();
  }
};

// The memory layout of TensorFlow's private table of kernels.
struct Entry {
  KernelDef definition;
  std::string class_name;
  kernel_factory::OpKernelFactory* maker;
};
struct Table {
  mutex unused;
  std::unordered_multimap<std::string, Entry> entries;
};

// A GPU kernel keeps its type constraints and host-memory arguments, but runs the CPU's code.
struct CpuKernelMaker : kernel_factory::OpKernelFactory {
  OpKernel* Create(OpKernelConstruction* context) override {
    // NCCL needs real GPUs, so collectives use TensorFlow's own ring.
    if (const AttrValue* hint = AttrSlice(context->def()).Find("communication_hint"))
      SetAttrValue("ring", const_cast<AttrValue*>(hint));
    const KernelDef* found = nullptr;
    context->SetStatus(FindKernelDef(DeviceType("CPU"), context->def(), &found, nullptr));
    return found ? reinterpret_cast<const Entry*>(found)->maker->Create(context) : nullptr;
  }
};
}  // namespace

extern "C" void install(int count, const char* xla_function) {
  gpu_count = count;
  Dl_info unused;
  ElfW(Sym)* symbol;
  dladdr1(xla_function, &unused, reinterpret_cast<void**>(&symbol), RTLD_DL_SYMENT);
  xla_begin = xla_function, xla_end = xla_function + symbol->st_size;
  for (auto& [key, entry] : static_cast<Table*>(GlobalKernelRegistry())->entries) {
    const std::string& type = entry.definition.device_type();
    bool is_for_gpus = type == "GPU" || (type == "DEFAULT" && key.rfind("Collective", 0) == 0);
    if (is_for_gpus && entry.class_name.find("HostConstant") == std::string::npos) entry.maker = new CpuKernelMaker;
  }
  auto within = [](DeviceContext*, DeviceContext*, Device*, Device*, AllocatorAttributes, AllocatorAttributes,
                   const Tensor* from, Tensor* to, int, StatusCallback done) {
    Record("between_gpus", from->TotalBytes(), DataTypeString(from->dtype()));
    Copier::Copy(from, to, done);
  };
  CopyTensor::Register(DeviceType("GPU"), DeviceType("GPU"), within, true).IgnoreError();
  DeviceFactory::Register("GPU", std::make_unique<GpuFactory>(), 300, true);  // "Pluggable" selects that copy.
}

extern "C" const char* take_events(bool keep_recording) {
  static std::string taken;
  Guard guard(lock);
  records = keep_recording;
  taken = std::exchange(events, "");
  return taken.c_str();
}
