# What Horovod 0.28.1 needs to compile against today's PyTorch and TensorFlow.

include("${CMAKE_CURRENT_LIST_DIR}/corrections.cmake")

# Horovod compiles PyTorch's part as C++14; PyTorch's headers need C++20 by now. This variable
# decides which flag "14" becomes. TensorFlow's part stays C++17, as which TensorFlow itself is
# built: under C++20 some types of its headers are others than in its libraries.
set(CMAKE_CXX14_STANDARD_COMPILE_OPTION "-std=c++20")

# For GCC 15: its standard library no longer includes by chance what Horovod forgets to include, and
# it refuses an assignment in Horovod's copy of FlatBuffers that no program uses.
add_compile_options("$<$<COMPILE_LANGUAGE:CXX>:SHELL:-include string -include stdexcept>"
                    "$<$<COMPILE_LANGUAGE:CXX>:-Wno-template-body>")

# Horovod's operations inside XLA, off by default at run time, are written against headers that
# TensorFlow no longer ships. Called a header, the file stays in the target and is not compiled.
cmake_language(DEFER CALL set_source_files_properties
    "${CMAKE_SOURCE_DIR}/horovod/tensorflow/xla_mpi_ops.cc"
    DIRECTORY "${CMAKE_SOURCE_DIR}/horovod/tensorflow"
    PROPERTIES HEADER_FILE_ONLY ON)

# FindPytorch and FindTensorflow are looked for here before they are looked for in Horovod.
list(PREPEND CMAKE_MODULE_PATH "${CMAKE_CURRENT_LIST_DIR}/modules")

# A build for GPUs is asked for by HOROVOD_GPU_OPERATIONS alone. Otherwise no CUDA toolkit is
# looked for, since one that is found, whole or not, would be used.
if(NOT DEFINED ENV{HOROVOD_GPU_OPERATIONS})
    set(CMAKE_CUDA_COMPILER NOTFOUND)
    set(CMAKE_DISABLE_FIND_PACKAGE_CUDAToolkit TRUE)
endif()

# Most of the time of a compiler goes into the frameworks' headers. Files that are compiled together
# read them once.
set(CMAKE_UNITY_BUILD ON)

# Much of the rest goes into tables for debuggers; HOROVOD_DEBUG=1 keeps them. The optimisation
# stays Horovod's own, since it averages the gradients of every step.
add_compile_options("$<$<AND:$<COMPILE_LANGUAGE:CXX>,$<NOT:$<CONFIG:Debug>>>:-g0>")

# Each framework's part has a copy of Horovod's core. Built one at a time, they have different
# versions of Eigen, so in a process that loads both each must keep to its own classes.
add_link_options("$<HOST_LINK:LINKER:-Bsymbolic>")
