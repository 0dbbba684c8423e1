/*
 * The calls into SPDK. They are in C so that the compiler takes layouts, bit fields and macros from the installed headers.
 * Rust sees only integers and opaque pointers (src/real.rs).
 *
 * A device is an NVMe namespace with one queue pair, or a bdev with one channel. One thread at a time may submit and poll.
 * Its management thread opens, tends and closes it.
 */

#include <glob.h>
#include <spdk/bdev.h>
#include <spdk/bdev_module.h>
#include <spdk/env.h>
#include <spdk/init.h>
#include <spdk/log.h>
#include <spdk/nvme.h>
#include <spdk/rpc.h>
#include <spdk/thread.h>
#include <spdk/version.h>

#if SPDK_VERSION < SPDK_VERSION_NUM(24, 9, 0)
#error "Unibody needs SPDK 24.09 or newer"
#endif

/* These are as in src/queue.rs and src/real.rs. */
#define DEPTH 128
enum { OP_READ, OP_WRITE, OP_ZERO, OP_FLUSH };
enum { OPEN_ABSENT = 1, OPEN_NAMESPACES, OPEN_LAYOUT, OPEN_BUSY, OPEN_FLUSH, OPEN_MEMORY };

struct ub_info {
	uint64_t bytes;
	uint32_t sector;
	bool has_cache, can_flush, can_zero;
};

/* The status is zero, or an errno. */
struct ub_done {
	uint32_t tag;
	int32_t status;
};

struct ub_command {
	struct ub_device *device;
	uint32_t tag;
};

struct ub_device {
	uint32_t sector;
	struct spdk_nvme_ctrlr *controller;
	struct spdk_nvme_ns *space;
	struct spdk_nvme_qpair *pair;
	/* NULL over TCP. */
	struct spdk_pci_device *pci;

	struct spdk_thread *thread;
	struct spdk_bdev_desc *bdev;
	struct spdk_io_channel *channel;
	bool is_removed;

	/* A tag is in use until ub_poll has returned it, so `done` can not overflow. */
	struct ub_command commands[DEPTH];
	struct ub_done done[DEPTH];
	uint32_t done_count, in_flight;
};

const char *ub_version(void)
{
	return SPDK_VERSION_STRING;
}

static void (*log_line)(bool is_error, const char *text);

static void format_line(int level, const char *file, const int line, const char *function, const char *format, va_list values)
{
	char text[512];

	if (level <= SPDK_LOG_WARN) {
		vsnprintf(text, sizeof(text), format, values);
		log_line(level == SPDK_LOG_ERROR, text);
	}
}

static bool has_iommu_group(void)
{
	glob_t groups;
	bool has = glob("/sys/kernel/iommu_groups/*", 0, NULL, &groups) == 0;

	globfree(&groups);
	return has;
}

/* Pins the calling thread to the core. All memory is taken now, and never more. */
int ub_start(int mebibytes, bool has_huge_pages, const char *core_map, void (*log)(bool, const char *))
{
	static char context[] = "--legacy-mem";
	struct spdk_env_opts options = { .opts_size = sizeof(options) };

	log_line = log;
	spdk_log_open(format_line);
	spdk_env_opts_init(&options);
	options.name = "unibody";
	options.shm_id = -1;
	options.core_mask = NULL;
	options.lcore_map = core_map;
	options.mem_size = mebibytes;
	options.no_huge = options.no_pci = !has_huge_pages;
	options.unlink_hugepage = has_huge_pages;
	if (has_huge_pages) {
		options.env_context = context;
	}
	/* Without an IOMMU group no PCI device can be opened, so physical addresses are not needed. With them, a pool has to be
	 * physically contiguous, and huge pages that were reserved after the boot rarely are. Without huge pages SPDK sets
	 * this mode itself, and DPDK refuses to be told twice. */
	if (!options.no_huge && !has_iommu_group()) {
		options.iova_mode = "va";
	}
	return spdk_env_init(&options);
}

void *ub_allocate(size_t bytes)
{
	/* -1 is any NUMA node. Its macro has changed its name. */
	return spdk_zmalloc(bytes, 4096, NULL, -1, SPDK_MALLOC_DMA);
}

static struct ub_device *new_device(void)
{
	struct ub_device *device = calloc(1, sizeof(*device));

	for (uint32_t tag = 0; device != NULL && tag < DEPTH; tag++) {
		device->commands[tag] = (struct ub_command) { device, tag };
	}
	return device;
}

static void complete(struct ub_command *command, int32_t status)
{
	struct ub_device *device = command->device;

	if (device->done_count < DEPTH) {
		device->done[device->done_count++] = (struct ub_done) { command->tag, status };
	}
	device->in_flight--;
}

static bool is_usable_sector(uint32_t sector)
{
	return sector >= 512 && 4096 % sector == 0;
}

/* ---- NVMe ---- */

static void nvme_completed(void *command, const struct spdk_nvme_cpl *completion)
{
	bool is_generic = completion->status.sct == SPDK_NVME_SCT_GENERIC;

	if (!spdk_nvme_cpl_is_error(completion)) {
		complete(command, 0);
	} else if (is_generic && completion->status.sc == SPDK_NVME_SC_CAPACITY_EXCEEDED) {
		complete(command, ENOSPC);
	} else if (is_generic && completion->status.sc == SPDK_NVME_SC_ABORTED_SQ_DELETION) {
		complete(command, ENODEV);
	} else {
		complete(command, EIO);
	}
}

static int use_namespace(struct ub_device *device, struct ub_info *info)
{
	struct spdk_nvme_ctrlr *controller = device->controller;
	uint32_t number = spdk_nvme_ctrlr_get_first_active_ns(controller);

	if (number == 0 || spdk_nvme_ctrlr_get_next_active_ns(controller, number) != 0) {
		return OPEN_NAMESPACES;
	}
	device->space = spdk_nvme_ctrlr_get_ns(controller, number);
	info->sector = device->sector = spdk_nvme_ns_get_sector_size(device->space);
	if (!is_usable_sector(device->sector) || spdk_nvme_ns_get_md_size(device->space) != 0 ||
	    spdk_nvme_ns_get_csi(device->space) != SPDK_NVME_CSI_NVM) {
		return OPEN_LAYOUT;
	}
	info->bytes = spdk_nvme_ns_get_size(device->space);
	info->has_cache = info->can_flush = spdk_nvme_ctrlr_get_data(controller)->vwc.present;
	info->can_zero = spdk_nvme_ns_get_flags(device->space) & SPDK_NVME_NS_WRITE_ZEROES_SUPPORTED;
	device->pci = spdk_nvme_ctrlr_get_pci_device(controller);
	device->pair = spdk_nvme_ctrlr_alloc_io_qpair(controller, NULL, 0);
	return device->pair == NULL ? OPEN_MEMORY : 0;
}

/* Connecting resets the controller. */
int ub_open_nvme(const char *address, struct ub_device **opened, struct ub_info *info)
{
	struct spdk_nvme_transport_id id = {0};
	struct ub_device *device = new_device();
	int problem = OPEN_ABSENT;

	if (device == NULL) {
		return OPEN_MEMORY;
	}
	if (spdk_nvme_transport_id_parse(&id, address) == 0) {
		device->controller = spdk_nvme_connect(&id, NULL, 0);
	}
	if (device->controller != NULL) {
		problem = use_namespace(device, info);
		if (problem == 0) {
			*opened = device;
			return 0;
		}
		spdk_nvme_detach(device->controller);
	}
	free(device);
	return problem;
}

/* Handles keep-alives and events. This may run while another thread submits and polls. */
void ub_tend(struct ub_device *device)
{
	if (device->controller != NULL && !spdk_nvme_ctrlr_is_failed(device->controller)) {
		spdk_nvme_ctrlr_process_admin_completions(device->controller);
	}
}

/* ---- bdevs ---- */

static struct spdk_thread *main_thread;

struct step {
	bool is_done;
	int result;
};

static void step_done(int result, void *step)
{
	*(struct step *)step = (struct step) { true, result };
}

static int finish(struct step *step)
{
	while (!step->is_done) {
		spdk_thread_poll(main_thread, 0, 0);
	}
	step->is_done = false;
	return step->result;
}

static void examined(void *step)
{
	step_done(0, step);
}

/* Creates the bdevs of a configuration. Afterwards the same thread has to call ub_poll_bdevs regularly. */
int ub_start_bdevs(void *json, size_t length)
{
	struct step step = {0};
	int result = spdk_thread_lib_init(NULL, 0);

	if (result != 0 || (main_thread = spdk_thread_create("unibody", NULL)) == NULL) {
		return -ENOMEM;
	}
	spdk_set_thread(main_thread);
	/* The configuration is applied twice: what has to precede the subsystems, then the rest. */
	spdk_subsystem_load_config(json, length, step_done, &step, true);
	if ((result = finish(&step)) != 0) {
		return result;
	}
	spdk_subsystem_init(step_done, &step);
	if ((result = finish(&step)) != 0) {
		return result;
	}
	spdk_rpc_set_state(SPDK_RPC_RUNTIME);
	spdk_subsystem_load_config(json, length, step_done, &step, true);
	if ((result = finish(&step)) != 0) {
		return result;
	}
	/* SPDK's modules open each new bdev to look for their own formats. Until they are done it can not be claimed. */
	result = spdk_bdev_wait_for_examine(examined, &step);
	return result != 0 ? result : finish(&step);
}

void ub_poll_bdevs(void)
{
	spdk_thread_poll(main_thread, 0, 0);
}

static void bdev_event(enum spdk_bdev_event_type type, struct spdk_bdev *bdev, void *device)
{
	((struct ub_device *)device)->is_removed |= type == SPDK_BDEV_EVENT_REMOVE;
}

static void bdev_completed(struct spdk_bdev_io *io, bool is_ok, void *command)
{
	spdk_bdev_free_io(io);
	complete(command, is_ok ? 0 : EIO);
}

/* Waits for the commands in flight, however long that takes: a bdev can not be stopped. */
static void close_bdev(struct ub_device *device)
{
	spdk_set_thread(device->thread);
	while (device->in_flight > 0) {
		spdk_thread_poll(device->thread, 0, 0);
		usleep(1000);
	}
	if (device->channel != NULL) {
		spdk_put_io_channel(device->channel);
	}
	if (device->bdev != NULL) {
		spdk_bdev_close(device->bdev);
	}
	spdk_thread_exit(device->thread);
	while (!spdk_thread_is_exited(device->thread)) {
		spdk_thread_poll(device->thread, 0, 0);
		usleep(1000);
	}
	spdk_thread_destroy(device->thread);
	spdk_set_thread(NULL);
}

static int use_bdev(struct ub_device *device, const char *name, struct ub_info *info)
{
	static struct spdk_bdev_module claimant = {.name = "unibody"};
	int result = spdk_bdev_open_ext(name, true, bdev_event, device, &device->bdev);
	struct spdk_bdev *bdev;

	/* A bdev has several names. The claim ends when it is closed. */
	if (result == 0) {
		result = spdk_bdev_module_claim_bdev_desc(device->bdev, SPDK_BDEV_CLAIM_READ_MANY_WRITE_ONE, NULL, &claimant);
	}
	if (result != 0) {
		return result == -ENODEV ? OPEN_ABSENT : OPEN_BUSY;
	}
	bdev = spdk_bdev_desc_get_bdev(device->bdev);
	info->sector = device->sector = spdk_bdev_get_block_size(bdev);
	if (!is_usable_sector(device->sector) || spdk_bdev_get_md_size(bdev) != 0 || spdk_bdev_is_zoned(bdev)) {
		return OPEN_LAYOUT;
	}
	info->bytes = spdk_bdev_get_num_blocks(bdev) * device->sector;
	info->has_cache = spdk_bdev_has_write_cache(bdev);
	info->can_flush = spdk_bdev_io_type_supported(bdev, SPDK_BDEV_IO_TYPE_FLUSH);
	if (info->has_cache && !info->can_flush) {
		return OPEN_FLUSH;
	}
	info->can_zero = spdk_bdev_io_type_supported(bdev, SPDK_BDEV_IO_TYPE_WRITE_ZEROES);
	device->channel = spdk_bdev_get_io_channel(device->bdev);
	return device->channel == NULL ? OPEN_MEMORY : 0;
}

/* Each bdev has an spdk_thread of its own, which runs wherever the device is polled. */
int ub_open_bdev(const char *name, struct ub_device **opened, struct ub_info *info)
{
	struct ub_device *device = new_device();
	int problem;

	if (device == NULL || (device->thread = spdk_thread_create(name, NULL)) == NULL) {
		free(device);
		return OPEN_MEMORY;
	}
	spdk_set_thread(device->thread);
	problem = use_bdev(device, name, info);
	spdk_set_thread(NULL);
	if (problem == 0) {
		*opened = device;
	} else {
		close_bdev(device);
		free(device);
	}
	return problem;
}

/* The name of the module that has made an open bdev. */
const char *ub_bdev_module(struct ub_device *device)
{
	return spdk_bdev_get_module_name(spdk_bdev_desc_get_bdev(device->bdev));
}

/* ---- both ---- */

static int submit_nvme(struct ub_device *d, int op, void *buffer, uint64_t first, uint32_t count, void *command)
{
	switch (op) {
	case OP_READ:
		return spdk_nvme_ns_cmd_read(d->space, d->pair, buffer, first, count, nvme_completed, command, 0);
	case OP_WRITE:
		return spdk_nvme_ns_cmd_write(d->space, d->pair, buffer, first, count, nvme_completed, command, 0);
	case OP_ZERO:
		return spdk_nvme_ns_cmd_write_zeroes(d->space, d->pair, first, count, nvme_completed, command, 0);
	default:
		return spdk_nvme_ns_cmd_flush(d->space, d->pair, nvme_completed, command);
	}
}

static int submit_bdev(struct ub_device *d, int op, void *buffer, uint64_t first, uint32_t count, void *command)
{
	switch (op) {
	case OP_READ:
		return spdk_bdev_read_blocks(d->bdev, d->channel, buffer, first, count, bdev_completed, command);
	case OP_WRITE:
		return spdk_bdev_write_blocks(d->bdev, d->channel, buffer, first, count, bdev_completed, command);
	case OP_ZERO:
		return spdk_bdev_write_zeroes_blocks(d->bdev, d->channel, first, count, bdev_completed, command);
	default:
		return spdk_bdev_flush_blocks(d->bdev, d->channel, 0, spdk_bdev_get_num_blocks(spdk_bdev_desc_get_bdev(d->bdev)),
					      bdev_completed, command);
	}
}

/* Returns zero, -ENOMEM if the queue is full, or another negative errno. */
int ub_submit(struct ub_device *device, int op, void *buffer, uint64_t offset, uint32_t length, uint32_t tag)
{
	uint64_t first = offset / device->sector;
	uint32_t count = length / device->sector;
	int result;

	device->in_flight++;
	if (device->controller != NULL) {
		result = submit_nvme(device, op, buffer, first, count, &device->commands[tag]);
	} else {
		spdk_set_thread(device->thread);
		result = submit_bdev(device, op, buffer, first, count, &device->commands[tag]);
		spdk_set_thread(NULL);
	}
	device->in_flight -= result != 0;
	return result;
}

/* Returns the number of completions, or a negative number if the device has failed. Then completions mean nothing. */
int ub_poll(struct ub_device *device, struct ub_done done[DEPTH])
{
	uint32_t count;

	if (device->controller == NULL) {
		spdk_thread_poll(device->thread, 0, 0);
	} else if (spdk_nvme_qpair_process_completions(device->pair, 0) < 0) {
		return -ENXIO;
	}
	/* When the kernel wants a PCI device back, it waits until that is closed. */
	if (device->is_removed || (device->pci != NULL && spdk_pci_device_is_removed(device->pci))) {
		return -ENODEV;
	}
	count = device->done_count;
	device->done_count = 0;
	memcpy(done, device->done, count * sizeof(*done));
	return count;
}

void ub_close(struct ub_device *device)
{
	if (device->controller == NULL) {
		close_bdev(device);
	} else {
		if (device->in_flight > 0) {
			/* It has stopped answering, so do not wait for it to delete its queues. */
			spdk_nvme_ctrlr_fail(device->controller);
		}
		spdk_nvme_ctrlr_free_io_qpair(device->pair);
		spdk_nvme_detach(device->controller);
	}
	free(device);
}
