# Corrects two buffer overflows in Horovod 0.28.1, in the unpacked source that is being built.
#
# Its coordinator sizes two vectors by the ranks that have asked for an operation, and indexes them
# by rank. So while a rank is in join, it writes beyond them. gossip_hvd finds the function that is
# added here; with any other build it leaves only sums to Horovod.
set(controller "${CMAKE_SOURCE_DIR}/horovod/common/controller.cc")
if(EXISTS "${controller}")
    file(READ "${controller}" source)
    if(source MATCHES "devices\\(requests\\.size\\(\\)\\)")
        string(REPLACE "tensor_sizes.resize(requests.size());" "tensor_sizes.resize(size_);"
            source "${source}")
        string(REPLACE "devices(requests.size());" "devices(size_);" source "${source}")
        # Horovod keeps a response in its cache only if it has a device for every rank.
        string(REPLACE "  response.set_devices(devices);"
            "  devices.resize(requests.size());\n  response.set_devices(devices);"
            source "${source}")
        file(WRITE "${controller}" "${source}\nextern \"C\" void horovod_has_join_fix() {}\n")
    endif()
endif()
