# Corrects Horovod 0.28.1, in the unpacked source that is being built.
function(correct file old new)
    set(path "${CMAKE_SOURCE_DIR}/horovod/common/${file}")
    file(READ "${path}" source)
    string(FIND "${source}" "${old}" place)
    if(place EQUAL -1)  # So a build that has the function below has all corrections.
        message(FATAL_ERROR "Horovod's ${file} cannot be corrected: it lacks '${old}'")
    endif()
    string(REPLACE "${old}" "${new}" source "${source}")
    file(WRITE "${path}" "${source}")
endfunction()

set(controller "${CMAKE_SOURCE_DIR}/horovod/common/controller.cc")
if(NOT EXISTS "${controller}")
    return()
endif()
file(READ "${controller}" source)
if(NOT source MATCHES "devices\\(requests\\.size\\(\\)\\)")
    return()
endif()

# The coordinator sizes two vectors by the ranks that have asked for an operation, and indexes them
# by rank. So while a rank is in join, it writes beyond them. gossip_hvd finds the function that is
# added here; with any other build it leaves only sums to Horovod.
correct(controller.cc "tensor_sizes.resize(requests.size());" "tensor_sizes.resize(size_);")
correct(controller.cc "devices(requests.size());" "devices(size_);
  for (auto& joined : join_devices_) devices[joined.first] = joined.second;")
file(APPEND "${controller}" "\nextern \"C\" void horovod_has_join_fix() {}\n")

# The list of devices is the key of a NCCL communicator. With the devices that ranks have given to
# join, an operation finds the communicator that it had before, and makes no further one.
set(table "  MessageTable message_table_;")
correct(controller.h "${table}" "${table}\n  std::unordered_map<int, int> join_devices_;")
set(last "process_set.last_joined_rank = global_ranks_")
correct(controller.cc "${last}[rank_];" "${last}[rank_]; join_devices_[rank_] = message.device();")
correct(controller.cc "${last}[i];" "${last}[i]; join_devices_[i] = received_message.device();")
# Horovod caches a response only if the list is as long as the set. A joined rank does not know the
# shapes, so one more entry keeps the response out of the cache. That entry is no part of the key.
correct(controller.cc "  response.set_devices(devices);"
    "  if ((int)requests.size() < size_) devices.push_back(0);\n  response.set_devices(devices);")
correct(ops/nccl_operations.cc "  ncclComm_t& nccl_comm =\n" "  auto devices = nccl_device_map;
  if ((int)devices.size() > process_set.controller->GetSize()) devices.pop_back();
  ncclComm_t& nccl_comm =\n")
correct(ops/nccl_operations.cc "(process_set_id, nccl_device_map)" "(process_set_id, devices)")

# Horovod ignores --hierarchical-allreduce in a job on one machine, but not in a process set on one
# machine, whose reductions it would pass through host memory.
correct(ops/nccl_operations.cc "  return param_manager.HierarchicalAllreduce();" "
  auto& ranks = *global_state_->process_set_table.Get(entries[0].process_set_id).controller;
  return param_manager.HierarchicalAllreduce() && ranks.GetSize() != ranks.GetLocalSize();")
