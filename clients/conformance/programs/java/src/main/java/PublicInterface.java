import java.io.File;
import java.lang.reflect.Member;
import java.lang.reflect.Modifier;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Set;
import java.util.TreeSet;

/**
 * Prints the public interface of the client from its folder of classes: a line for each type, supertype and member. An
 * addition to the client changes no other line.
 */
public final class PublicInterface {
    private static final String INTERNAL = "io.meridian.client.internal.";

    private final Set<String> lines = new TreeSet<>();

    public static void main(String[] arguments) throws Exception {
        var listing = new PublicInterface();
        var classes = Path.of(arguments[0]);
        try (var files = Files.walk(classes.resolve("io/meridian/client"))) {
            for (var file : files.filter(Files::isRegularFile).toList()) {
                var path = classes.relativize(file).toString();
                var name = path.replace(".class", "").replace(File.separatorChar, '.');
                listing.addType(Class.forName(name, false, PublicInterface.class.getClassLoader()));
            }
        }
        listing.lines.forEach(System.out::println);
    }

    private static boolean isPublic(Class<?> type) {
        var outer = type.getEnclosingClass();
        return Modifier.isPublic(type.getModifiers()) && (outer == null || isPublic(outer));
    }

    private void addType(Class<?> type) {
        if (!isPublic(type)) {
            return;
        }
        add(type, type.toGenericString().replace(type.getName(), type.getSimpleName()));
        var parent = type.getSuperclass();
        if (parent != null && parent != Object.class && isPublic(parent)) {
            add(type, "extends " + type.getGenericSuperclass().getTypeName());
        }
        for (var implemented : type.getGenericInterfaces()) {
            add(type, "implements " + implemented.getTypeName());
        }
        for (var constructor : type.getConstructors()) {
            addMember(type, constructor, constructor.toGenericString());
        }
        for (var method : type.getMethods()) {
            addMember(type, method, method.toGenericString());
        }
        for (var field : type.getFields()) {
            addMember(type, field, field.toGenericString());
        }
    }

    private void addMember(Class<?> type, Member member, String signature) {
        var owner = member.getDeclaringClass().getName();
        if (owner.startsWith("io.meridian.") && !member.isSynthetic()) {
            add(type, signature.replace(owner + ".", ""));
        }
    }

    private void add(Class<?> type, String text) {
        var line = type.getName() + ": " + text;
        if (!line.contains(INTERNAL)) {
            lines.add(line.replaceAll("\\b(public |synchronized |java\\.lang\\.|io\\.meridian\\.client\\.)", ""));
        }
    }
}
