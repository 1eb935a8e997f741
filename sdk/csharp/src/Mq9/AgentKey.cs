using System.Buffers.Text;
using System.Runtime.InteropServices;
using System.Security.Cryptography;
using System.Text;

namespace Mq9;

/// <summary>The agent key: programs with the same key run the same agents, and nobody else reads their mail.</summary>
internal static class AgentKey
{
    public const string Variable = "MQ9_AGENT_KEY";

    private static bool _hasWarned; // one warning is enough for a program

    private static string? FromVariable =>
        Wire.Optional(Environment.GetEnvironmentVariable(Variable)?.Trim());

    /// <summary>The file that all programs of a user share.</summary>
    private static string KeyFile
    {
        get
        {
            var home = Environment.GetFolderPath(
                Environment.SpecialFolder.UserProfile,
                Environment.SpecialFolderOption.DoNotVerify
            );
            var folder =
                Wire.Optional(Environment.GetEnvironmentVariable("XDG_CONFIG_HOME"))
                ?? Path.Combine(
                    Wire.Optional(home) ?? throw new IOException("the user has no home directory"),
                    ".config"
                );
            return Path.GetFullPath(Path.Combine(folder, "mq9", "agent-key"));
        }
    }

    /// <summary>The key in the environment, or in the file, which it creates. Null if no file outlives the program.</summary>
    /// <remarks>A file that exists and cannot be read is an error.</remarks>
    public static string? Own(Log log)
    {
        try
        {
            return FromVariable ?? Read(KeyFile) ?? Create(KeyFile);
        }
        catch (Exception failure) when (failure is IOException or UnauthorizedAccessException)
        {
            if (!Interlocked.Exchange(ref _hasWarned, true))
            {
                log.Warning(
                    "the mailboxes of new agents have no owner, so every client can read them, because there is no agent key: "
                        + $"{failure.Message}. Set {Variable} to the same secret text for all programs that run these agents"
                );
            }
            return null;
        }
    }

    /// <summary>The key, or null if there is none. It creates no file.</summary>
    public static string? Known()
    {
        try
        {
            return FromVariable ?? Read(KeyFile);
        }
        catch (Exception failure) when (failure is IOException or RequestException)
        {
            return null;
        }
    }

    private static string? Read(string file) =>
        File.Exists(file) ? Wire.Optional(TextFiles.Read(file).Trim()) : null;

    /// <summary>Creates the file with a random key, unless another program is faster, and returns its key.</summary>
    private static string Create(string file)
    {
        var folder = new FileInfo(file).Directory!;
        if (IsTemporary(folder))
        {
            throw new IOException($"{folder} does not outlive this container or machine");
        }
        folder.Create();
        var draft = $"{file}.{RandomNumberGenerator.GetHexString(16)}";
        var options = new FileStreamOptions
        {
            Mode = FileMode.CreateNew,
            Access = FileAccess.Write,
        };
        if (!OperatingSystem.IsWindows())
        {
            options.UnixCreateMode = UnixFileMode.UserRead | UnixFileMode.UserWrite;
        }
        try
        {
            using (var stream = new FileStream(draft, options))
            {
                stream.Write([
                    .. Base64Url.EncodeToUtf8(RandomNumberGenerator.GetBytes(32)),
                    (byte)'\n',
                ]);
                stream.Flush(flushToDisk: true);
            }
            // On Unix, File.Move can replace a file that another program creates in the same moment. A link never does.
            if (
                OperatingSystem.IsWindows()
                || Link(Encoding.UTF8.GetBytes($"{draft}\0"), Encoding.UTF8.GetBytes($"{file}\0"))
                    != 0
            )
            {
                File.Move(draft, file, overwrite: false);
            }
        }
        catch (IOException) when (File.Exists(file))
        {
            // Another program was faster.
        }
        finally
        {
            File.Delete(draft);
        }
        return Read(file) ?? throw new IOException($"{file} is empty");
    }

    /// <summary>Whether a folder, which may not exist yet, ends with the container or the machine. Only Linux says so.</summary>
    private static bool IsTemporary(DirectoryInfo folder)
    {
        const string Mounts = "/proc/self/mountinfo";
        var kinds = new Dictionary<string, string>();
        foreach (var mount in File.Exists(Mounts) ? File.ReadAllLines(Mounts) : [])
        {
            kinds[mount.Split(' ')[4].Replace(@"\040", " ")] = mount.Split(" - ")[1].Split(' ')[0];
        }
        var place = RealPath(folder);
        while (place is not null && !kinds.ContainsKey(place))
        {
            place = Path.GetDirectoryName(place);
        }
        // File systems in memory, and the layers of containers.
        return place is not null
            && kinds[place] is "tmpfs" or "ramfs" or "overlay" or "fuse-overlayfs" or "aufs";
    }

    /// <summary>The path without symbolic links.</summary>
    private static string RealPath(DirectoryInfo folder)
    {
        if (folder.Parent is null)
        {
            return folder.FullName;
        }
        var entry = new DirectoryInfo(Path.Combine(RealPath(folder.Parent), folder.Name));
        return entry.LinkTarget is null
            ? entry.FullName
            : RealPath(new(entry.ResolveLinkTarget(returnFinalTarget: true)!.FullName));
    }

    [DllImport("libc", EntryPoint = "link")]
    private static extern int Link(byte[] existing, byte[] created);
}
