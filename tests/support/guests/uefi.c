/* The boot program of a guest with UEFI and two diaries: a text in the second sector of its disk, and a variable in its
   NVRAM. The guest appends "b" at its boot, and "s" when its power button is pressed, and then switches itself off. It
   prints the diaries to its serial port, and the number of starts that its TPM has counted. */

#include <stdint.h>

#define ACPI 0x600 /* the port of the status, and at +2 and +4 those of the mask and of the control */
#define POWER_BUTTON 0x100
#define TICK 5000000L /* in units of 100 ns; the 100 ticks per second of the firmware cost 3 % of a processor */
#define CALL(table, index, ...) ((uint64_t(__attribute__((ms_abi)) *)(uint64_t, ...))(table)[index])(__VA_ARGS__)
#define AT(pointer) ((uint64_t)(pointer))

/* The positions in the tables of the UEFI specification, counted in pointers. */
enum { RUNTIME_SERVICES = 11, BOOT_SERVICES = 12 };
enum { GET_VARIABLE = 9, SET_VARIABLE = 11 };
enum { SET_WATCHDOG_TIMER = 32, LOCATE_PROTOCOL = 40 };
enum { MEDIA = 1, READ_BLOCKS = 3, WRITE_BLOCKS = 4, FLUSH_BLOCKS = 5 };
enum { SUBMIT_COMMAND = 3 };
enum { SET_TIMER_PERIOD = 1 };

static const uint32_t BLOCK_IO[] = {0x964e5b21, 0x11d26459, 0xa000398e, 0x3b7269c9};
static const uint32_t TCG2[] = {0x607f766c, 0x42be7455, 0xd7e40b93, 0x0f72b26d};
static const uint32_t TIMER[] = {0x26baccb3, 0x11d46f42, 0x8000e7bc, 0x81883cc7};
static const uint32_t VENDOR[] = {1, 2, 3, 4};
static const uint8_t READ_CLOCK[] = {0x80, 1, 0, 0, 0, 10, 0, 0, 1, 0x81};

static void out(uint16_t port, uint16_t value) { __asm__ volatile("outw %0, %1" : : "a"(value), "d"(port)); }

static void print(const char *text) {
    for (; *text; text++) __asm__ volatile("outb %0, %1" : : "a"(*text), "d"((uint16_t)0x3f8));
}

static uint64_t append(char *diary, char letter) {
    uint64_t length = 0;
    while (diary[length]) length++;
    diary[length] = letter;
    return length + 1;
}

static void note(void ***system, char letter) {
    void **disk, **tpm, **runtime = system[RUNTIME_SERVICES];
    char sector[512] __attribute__((aligned(512))), variable[64] = "nvram:", starts[] = "tpm:?\n";
    uint64_t size = sizeof variable;
    uint8_t clock[64];

    CALL(system[BOOT_SERVICES], LOCATE_PROTOCOL, AT(BLOCK_IO), 0L, &disk);
    uint64_t medium = *(uint32_t *)disk[MEDIA];
    CALL(disk, READ_BLOCKS, AT(disk), medium, 1L, sizeof sector, sector);
    append(sector, letter);
    CALL(disk, WRITE_BLOCKS, AT(disk), medium, 1L, sizeof sector, sector);
    CALL(disk, FLUSH_BLOCKS, AT(disk));

    CALL(runtime, GET_VARIABLE, AT(u"Diary"), VENDOR, 0L, &size, variable);
    CALL(runtime, SET_VARIABLE, AT(u"Diary"), VENDOR, 7L, append(variable, letter), variable);

    print("\ndisk:"), print(sector), print("\n"), print(variable), print("\n");
    if (CALL(system[BOOT_SERVICES], LOCATE_PROTOCOL, AT(TCG2), 0L, &tpm)) return;
    if (!CALL(tpm, SUBMIT_COMMAND, AT(tpm), sizeof READ_CLOCK, READ_CLOCK, sizeof clock, clock) && !clock[9])
        starts[4] = '0' + clock[29]; /* the lowest byte of resetCount */
    print(starts);
}

__attribute__((ms_abi)) void start(void *image, void ***system) {
    void **timer;

    CALL(system[BOOT_SERVICES], SET_WATCHDOG_TIMER, 0, 0L, 0L, 0L);
    out(ACPI + 2, POWER_BUTTON);
    note(system, 'b');
    CALL(system[BOOT_SERVICES], LOCATE_PROTOCOL, AT(TIMER), 0L, &timer);
    CALL(timer, SET_TIMER_PERIOD, AT(timer), TICK);
    for (uint16_t status = 0; !(status & POWER_BUTTON);)
        __asm__ volatile("hlt; inw %1, %0" : "=a"(status) : "d"((uint16_t)ACPI));
    note(system, 's');
    out(ACPI + 4, 0x2000);
    for (;;) __asm__ volatile("hlt");
}
